"""Compatibility modules that keep old pickles loadable: `Finding` and `LostWrite` were defined here until 0.10.0."""
