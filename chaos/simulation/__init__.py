"""Simulates thousands of clusters with virtual time and simulated faults. They run the real code of the nodes, and
a run's seed decides everything that happens in it."""
