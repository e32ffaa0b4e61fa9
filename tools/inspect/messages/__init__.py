"""What passes from the process that reads to the one that prints.

json_lines     writes the lines of an answer, builds values from them, and defines the events in a log
peer_summary   says who a peer is, and where its log and its state stand
commit_proof   decides whether an entry is committed
disk_facts     holds what `disk.verify` and `disk.read_facts` have found on a disk
time_query     holds the answers to questions about a point in time
configs        converts between the three forms of a configuration
journal        decodes the lines of a journal into typed facts
peer_starts    extracts a peer's starts from its journal
entry_digests  stores and compares the digests of entries
row_spool      passes sorted rows through a temporary file
progress       reports how far a replay has come
"""
