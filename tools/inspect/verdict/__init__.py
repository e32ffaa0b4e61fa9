"""The *verdict* says whether anything is lost or wrong. Most of its checks are in `shardkv.tools.inspect.checks`.

run_checks         reads the places, and lists the checks in their order. Start reading here
new_peer_check     tells an interrupted creation of a peer's directory from a loss
old_disk_check     checks the disks that no longer count, and the losses that were accepted
old_disk_findings  has the messages of that check
next_steps         finds shards without service, and what waits for the operator
"""
