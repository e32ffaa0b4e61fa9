"""Public bugs of network libraries, which the example in `docs/examples/library` finds."""
