"""`check_crashes`, and its engine for `folder=`: record a real process once, and check each disk state in a new fork.

entry      `check_crashes`. Without a folder it calls `simnet.one_call`.
trial      one call: its steps, guards and report
replay     plays a recording into the disk of `simnet`, which lists the states
watcher    reads a trace, with the recorder of `powercut`
forks      runs a function in a fork, with or without strace
functions  calls the user's functions in a fork, and brings their exceptions back
lines      puts source lines into the trace
memory     the variables and caches that a fork inherits
folder     moves the user's folder aside, and writes states at its path
"""
