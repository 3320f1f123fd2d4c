"""The messages and data structures that all parts of the coordinator use."""
