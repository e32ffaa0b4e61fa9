"""Scripted example runs to learn from: `shardkv demo` and `shardkv story`."""
