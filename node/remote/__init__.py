"""A node's side of remote workers: the gateway, the relay between nodes, and the tasks that workers have got."""
