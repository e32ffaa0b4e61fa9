"""The model of what a power cut leaves of files. It does no I/O and needs no world: the caller reports each change to
it.

model     files and directories, each with what is durable and what is not
states    every state that a power cut can leave of them
call_log  which calls a crash has lost, for reports
"""
