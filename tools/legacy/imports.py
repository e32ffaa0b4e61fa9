"""The top-level names `tools`, `store`, `raftlog` and `ctrler`, for a process that has imported `shardkv.legacy`.

An old module is a new module object with the members of today's, and with its old names. So no code is loaded twice,
and today's modules do not change. If the project has a package or module of such a name itself, that one is imported.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType

OLD_TOP_LEVEL_PACKAGES = ("tools", "store", "raftlog", "ctrler")

MOVED_MODULES = {
    "ctrler.clerk": "ctrler.api",
    "raftlog.net.tcp": "raftlog.net.tcp_client",
    "raftlog.net.sim": "tools.testkit.sim_cluster.network",
    "tools.chaos.machine_peer": "tools.testkit.state_machines.machine_peer",
    "tools.cluster": "tools.cluster.local",
    "tools.layout": "tools.cluster.local",
    "tools.proxy.local": "tools.proxy",
    "tools.pytest_plugin.processes": "tools.testkit.harness.process_cluster",
    "tools.pytest_plugin.sim": "tools.legacy.sim",
}
"""Old modules, and where they are in `shardkv` today."""

MOVED_PACKAGES = {
    "tools.checker": "tools.testkit.history",
    "tools.powercut": "tools.testkit.powercut",
    "tools.sim": "tools.testkit.sim_cluster",
    "tools.swarm": "tools.simulate",
}
"""Old packages that have moved with their modules. All other modules have the same name in `shardkv`."""

OLD_NAMES_BY_MODULE = {
    "ctrler.clerk": {"ControllerClerk": "ctrler.api:ControllerClient"},
    "raftlog.machine": {
        "Outcome": "raftlog.machine:OperationOutcome",
        "Refusal": "raftlog.machine:SessionRefusal",
        "StateMachine": "tools.legacy.machine:StateMachine",
    },
    "raftlog.net.tcp": {
        "Address": "raftlog.net.address:Address",
        "TcpRpcClient": "tools.legacy.chaos:TcpRpcClient",
        "TcpTransport": "raftlog.net.tcp_transport:TcpTransport",
        "parse_address": "raftlog.net.address:parse_address",
    },
    "tools.chaos.load": {"Client": "tools.chaos.load:LoadClient"},
    "tools.chaos.machine": {
        "MachineClient": "tools.legacy.chaos:MachineClient",
        "connect_machine": "tools.legacy.chaos:connect_machine",
    },
    "tools.chaos.run": {
        "Outcome": "tools.chaos.run:ChaosOutcome",
        "Plan": "tools.legacy.chaos:Plan",
        "run": "tools.chaos.run:run_chaos",
    },
    "tools.layout": {"Layout": "tools.legacy.chaos:Layout"},
    "tools.proxy": {"WayCount": "tools.proxy:LinkCount"},
    "tools.sim.world": {"World": "tools.testkit.sim_cluster.world:SimWorld"},
}
"""For each old module, the names that today's module lacks or uses for something else, and where they are in
`shardkv`."""


def current_module_name(old: str) -> str:
    """Return the full name of the current module that corresponds to the old module `old`."""
    for package, today in MOVED_PACKAGES.items():
        if f"{old}.".startswith(f"{package}."):
            return f"shardkv.{today}{old.removeprefix(package)}"
    return f"shardkv.{MOVED_MODULES.get(old, old)}"


class OldModuleImporter(MetaPathFinder, Loader):
    """Finds and loads the old modules. It must come first in `sys.meta_path`: in a checkout Python would find our own
    folders, and load their code a second time."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a spec for the old module `fullname`, or None if it is not an old module or the user's project has its
        own module of that name."""
        top, dot, _ = fullname.partition(".")
        if top not in OLD_TOP_LEVEL_PACKAGES or (dot and getattr(sys.modules.get(top), "__loader__", None) is not self):
            return None
        others = (other.find_spec(fullname, path) for other in sys.meta_path if other is not self)
        own = next(filter(None, others), None)
        try:
            ours = find_spec(current_module_name(fullname))
        except ModuleNotFoundError:
            ours = None
        if ours is None or (own is not None and own.origin is not None and not _same_file(own, ours)):
            return None
        spec = ModuleSpec(fullname, self, is_package=True)
        if own is not None and own.origin is None:  # a folder without __init__.py: its modules stay importable
            spec.submodule_search_locations = list(own.submodule_search_locations or ())
        return spec

    def exec_module(self, module: ModuleType) -> None:
        """Fill `module` with the members of the corresponding current module, and with its old names from
        `OLD_NAMES_BY_MODULE`."""
        today = import_module(current_module_name(module.__name__))
        for name, value in vars(today).items():
            if not name.startswith("__") and not (hasattr(today, "__path__") and isinstance(value, ModuleType)):
                setattr(module, name, value)
        for name, place in OLD_NAMES_BY_MODULE.get(module.__name__, {}).items():
            setattr(module, name, resolve_name(f"shardkv.{place}"))


def _same_file(one: ModuleSpec, other: ModuleSpec) -> bool:
    return Path(one.origin or "").resolve() == Path(other.origin or "").resolve()


def install() -> None:
    """Make the old names importable in this process."""
    if not any(isinstance(finder, OldModuleImporter) for finder in sys.meta_path):
        sys.meta_path.insert(0, OldModuleImporter())
