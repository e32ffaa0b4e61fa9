"""The files of simulated hosts."""
