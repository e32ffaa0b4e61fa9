"""A running cluster as seen over the network: who its peers are, how they are, and what waits for the operator."""
