"""Hosts with `backend="asyncio"`. Of a host they get its `System` and its `Ports`.

process    runs the loop in one Trio task, and ends it
loop       the event loop that programs see
selector   what it has in place of `epoll`
threads    its thread pools
internals  all private names of asyncio that these use
patches    what is changed or refused outside of the loop
"""
