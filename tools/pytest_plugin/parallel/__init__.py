"""The runs of a sweep, side by side in forks of pytest. `sim_sweep` and `sim_cluster_sweep` both use this.

A sweep stays serial: it asks for one run after the other, and only says which runs it expects to ask for next. Forks
try those ahead of time, each from the test's beginning and with fixtures of its own. So the order of the results is
that of a serial sweep, whichever fork is faster.

**The rule**: a fork's result counts only if its run has passed, and has left nothing behind that pytest's own process
would then lack. Every other run is repeated in that process. If a run fails in a fork but passes there, the whole sweep
is repeated there. From the first run that leaves something behind, the sweep is serial, so that effect happens once.

    runner        decides where each run happens, and when forks are worth their price
    forks         the forks, and the runs that each has been given
    outside       stops a fork before it changes anything outside of its own folders
    landlock      the kernel's help with that
    variables     notices that a run has changed a variable
    shared_state  the variables that are in none of the user's modules
"""
