"""Clusters for tests: the cluster of real processes, and the crash points that it shares with simulated ones."""
