"""Power cuts: which states one may leave of a program's files, and whether somebody's check accepts them all.

program      records any program and checks its files: `shardkv powercut`
recording    runs a program under strace, and reads what it did
rules        what this disk model shares with the simulator's
disk         the model of a disk: what may be lost
campaign     chooses the states, makes their files and has them checked
"""
