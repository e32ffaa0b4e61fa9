"""Simulated networks for async programs: those on Trio, asyncio or anyio run here unmodified, from a seed, in virtual time.

    world    `World`: makes hosts and runs a test
    host     `Host`: its programs, clocks and ports; crash, restart, pause
    network  `Network` and `LinkConditions`: latency, bandwidth, loss, cuts
    faults   random faults
    tcp, udp, sockets, socket_options, names   what programs see of it
    disk, files    what a crash leaves of a host's files: the model, and the real folder
    file_calls, name_calls, places, databases    what programs see of them
    moments  where a crash strikes, and how long a sync takes
    statements    the same for SQLite and LMDB
    sweep, play, disk_states    a crash at each of these moments, with each state that it can leave
    call_log, wrong_folder    which calls a crash has lost; checks that look in the wrong place
    one_call `check_crashes`: a sweep of one function
    handles, leftovers, log_handlers    what is closed when a program ends
    doubts, module_state, own_code    why a crash may lose less than a real one
    virtual_time   the clock of a world
    clocks   clocks of hosts that run too fast or too slow
    tasks    stop and end a host's tasks from outside
    standins what replaces chance, sockets, threads and processes inside of a world
    time_calls, polling    the same for clocks, and for `select`
    redirects    how a function of C code is changed in place
    other_tools    time-machine and pyfakefs, which change the same things
    asyncio_process, asyncio_loop, asyncio_selector, asyncio_threads    hosts with `backend="asyncio"`
    asyncio_internals    all private names of asyncio that they use
    asyncio_standins, late_imports    what is changed or refused for them outside of the loop
    hangs    where each task waits
    report   what a person needs to understand a failure

It imports Trio, what Trio itself needs, the standard library, and a few modules of ours for which the same holds
(in `shardkv.tools.common` and `shardkv.tools.powercut`). So it could become a package of its own.
"""

import sys

if sys.platform != "linux":  # it stands in for calls and options that only Linux has
    raise ImportError(f"shardkv's simulated worlds need Linux, and this system is {sys.platform}")

from shardkv.tools.simnet.base.current import HostCrashed as HostCrashed
from shardkv.tools.simnet.base.current import NotSimulated as NotSimulated
from shardkv.tools.simnet.host import Host as Host
from shardkv.tools.simnet.net.links import LinkConditions as LinkConditions
from shardkv.tools.simnet.network import Network as Network
from shardkv.tools.simnet.world import World as World
