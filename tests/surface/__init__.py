"""The public surface: `surface.txt` lists it (`lines`), and the other modules find out what the installed package
offers.

`python -m tests.surface` compares the two, and `--add` adds what is new.
"""
