"""The location of `Start` until 0.10.0, kept so that users' old pickles can be loaded."""

from shardkv.tools.inspect.messages.peer_starts import Start as Start
