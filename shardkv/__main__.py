"""`python -m shardkv` is the command `shardkv`."""

from shardkv.tools.cli.main import main

if __name__ == "__main__":
    main()
