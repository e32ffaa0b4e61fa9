"""The command `shardkv`, which is also `python -m shardkv`."""

from shardkv.systems import end_on_sigint


def main() -> None:
    """Load the command, and run it."""
    end_on_sigint()
    from shardkv.tools.cli.main import main as run

    run()


def __getattr__(name: str) -> object:
    """Import the click group `cli` on first use. Every release exposes it as an attribute of this module."""
    if name != "cli":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from shardkv.tools.cli.main import cli

    return cli


if __name__ == "__main__":
    main()
