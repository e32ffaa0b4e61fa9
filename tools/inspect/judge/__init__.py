"""The modules of `Finding` and `LostWrite` until 0.10.0, to which pickles refer."""
