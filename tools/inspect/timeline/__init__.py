"""What happened in a cluster, and in which order (`inspect timeline` and `config-history`).

merge_events    puts the events of all peers in one order
config_history  lists the configurations, with the steps of their moves
config_changes  adds who asked for each one, its entries, and which disks have it
event           defines an event of the timeline, and its filter
journal_events  turns the lines of a journal into events
event_reasons   describes the journal lines that say why something happened
clock_offsets   finds when a group's time differed from the wall clock
peer_runs       works out when and how each run of a peer ended
"""
