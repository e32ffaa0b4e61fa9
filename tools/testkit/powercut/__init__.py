"""Power-cut tests: list the states in which a power cut can leave a program's files, and run a check on each.

program      records any program and checks its files: `shardkv powercut`
strace       runs a program under strace
syscalls     parses strace's output into system calls
recording    turns these calls into the steps of the disk model
rules        the rules that this disk model shares with the simulator's
disk         the model of a disk: what may be lost
campaign     chooses the crash states, writes their files and checks them
"""
