"""Clusters for tests: the calls that real and simulated ones share (`cluster`), and the cluster of real processes."""
