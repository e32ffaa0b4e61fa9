"""Sweeps: a crash at each point."""
