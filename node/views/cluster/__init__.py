"""The status and the metrics of the cluster, its nodes and its remote workers."""
