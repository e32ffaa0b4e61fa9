"""The module of `Start` until 0.10.0. Users' pickles refer to it."""

from shardkv.tools.inspect.messages.peer_starts import Start as Start
