"""The public surface: what the package offers and the user manual shows (`manual`).

`surface.txt` lists it (`lines`), and `names` and `runs` find it out. `python -m tests.surface` compares the two.
`released` compares the list with that of the previous release.
"""
