"""The commands of `shardkv inspect`. They print what `shardkv.tools.inspect` has read; `commands` has their table."""
