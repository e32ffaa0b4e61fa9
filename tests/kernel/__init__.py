"""Trials on a real kernel, which check what the other tests only imitate. They need root, and CI does not run them.

trial    what all trials share: missing packages, progress, time limits and cleaning up
replay   records a cluster's writes, and mounts what a power cut would have left of them
"""
