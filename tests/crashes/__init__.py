"""Crashes and pauses our controllers at every moment of a change; see docs/internals/testing.md.

A crash can come at every named point in a controller's code, and at every delivery of a message to or from a
controller. For each of these moments there are three runs: one crashes the leader, one a follower, and one all three
controllers. When all three crash, they stay down until the caller gives up with `Maybe`. Each run checks:

* The outcome matches the reply; after `Maybe`, the change happened completely or not at all. The configuration history,
  the request's status and a retry all agree.
* After one more crash, all controllers recover the same configuration.
* Each group stores and serves exactly its own shards, with every acknowledged write.
* Shards move live. No group rejects the copy of a shard that it receives, and each copy has the right index of its
  keys' expiry times.

A fourth run pauses the leader instead. Its successor ends the change, and moves every shard away and back. Then the old
leader wakes up and goes on with its step. It must not answer with an old configuration, and must be able to lead again.
"""
