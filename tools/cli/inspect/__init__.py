"""The subcommands of `shardkv inspect`. They print what `shardkv.tools.inspect` reads from the disks; `commands` has
the table of all of them."""
