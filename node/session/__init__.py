"""Keeps this node in the cluster: its session and lease, its partitions, its testimony after a restart."""
