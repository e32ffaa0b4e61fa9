"""Support for simulated hosts with `backend="asyncio"`. These modules use only a host's `HostCoreState` and
`HostNetworkStack`.

process    runs the loop in one Trio task, and ends it
loop       the event loop that programs see
selector   its replacement for `epoll`
threads    its thread pools
internals  all private names of asyncio that these use
patches    what is changed or refused outside of the loop
"""
