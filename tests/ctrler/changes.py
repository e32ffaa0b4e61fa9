"""A change to any configuration, as the labs make it. The product only joins, leaves and moves."""

from shardkv.config import ShardConfig
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.records import config_num_or_raise


async def change_config_to(controller: Controller, new: ShardConfig, request: bytes = b"") -> bool:
    """Make `new` the next configuration, and carry out the change. False if another controller posted a change
    with this number first; then nothing was done. Raises `Refused` if the change was cancelled."""
    state = await controller.init_controller()
    if state.running is not None or new.num != state.current.num + 1:
        return False
    posted = await controller._post(state, new, request)
    if posted is None:
        return False
    config_num_or_raise(await controller._finish(posted))
    return True
