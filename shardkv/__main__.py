"""The command `shardkv`, which is also `python -m shardkv`."""

from shardkv.systems import end_on_sigint


def main() -> None:
    """Load the command, and run it."""
    end_on_sigint()
    from shardkv.tools.cli.main import main as run

    run()


def __getattr__(name: str) -> object:
    """Load `cli` late. In every release, the module of the entry point has this group of commands."""
    if name != "cli":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from shardkv.tools.cli.main import cli

    return cli


if __name__ == "__main__":
    main()
