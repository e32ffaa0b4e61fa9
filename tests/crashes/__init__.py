"""Crashes our controllers at every moment of a change; see docs/internals/crash-tests.md."""
