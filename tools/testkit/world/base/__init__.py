"""The foundation of the simulator, which all its other parts use: tasks, virtual time, randomness and patching.

system             `HostCoreState` and `Simulation`: what every part knows of a host and of a world
current            which host the running code belongs to; the simulator's errors
tasks              stop and end a host's tasks from outside
hangs              where each task waits
seeds              random generators, and the trace of a run
virtual_time       the clock of a world
clock_drift        clocks of hosts that run too fast or too slow
latency            how long syncs and threads take
patches            how functions are replaced in a world; those for randomness, threads and processes
time_calls         the stand-ins for clocks
uuids              the stand-ins for the UUIDs that contain the time
cpython_patching   how a function of C code is changed in place
import_hooks       how a library is changed without importing it
network_errors     which exceptions come from a broken connection
fidelity_warnings  why a crash may lose less than a real one
module_state       one such reason: what programs keep in their modules
"""
