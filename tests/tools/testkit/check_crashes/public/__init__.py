"""Public bug reports about damaged files, each as a test of `check_crashes`. `test_public_reports` runs them.

`packages.txt` has the releases: a report, whether the release is affected or fixed, and all packages that its test
needs.
"""
