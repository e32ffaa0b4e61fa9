"""`check_crashes`, and its engine for `folder=`, which records a real process and checks each disk state in a fork.

The *action* is the user's function that gets the faults, and the *check* the one that verifies its files afterwards. A
*state* is what a fault leaves of the files. A *sweep* tries one kind of fault at many points of the action, and checks
each state.

entry            `check_crashes`. Without a folder it calls `testkit.world.in_process_check`.
report           tries each kind of fault, and writes the summary and the report
sweeps           the search of each kind: states from one recording, or a new run for each fault
crash_test       records the user's functions and checks states, with the guards against wrong tests
injector         sends SIGINT or fails a call, in one run
buffered         offers buffered writes as points for SIGINT
seccomp          lets the test answer the file calls of a fork
replay           replays a recording into the disk of `testkit.world`, which lists the states
strace_parser    reads a trace, with the recorder of `powercut`
forks            runs a function in a fork, with or without strace
functions        calls the user's functions in a fork, and brings their exceptions back
source_lines     puts source lines into the trace
inherited_state  the variables and caches that a fork inherits
folder           moves the user's folder aside, and writes states at its path

exit_handlers    runs the `atexit` handlers of the action, and not those of the test or its `setup`
side_effects     explains the failures that the tool itself can cause
"""
