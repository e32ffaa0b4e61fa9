"""The disk model."""
