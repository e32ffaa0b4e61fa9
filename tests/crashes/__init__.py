"""Crashes our controllers at every moment of a change; see docs/testing/crash-points.md."""
