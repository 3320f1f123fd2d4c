"""The program ``oncekeeper worker``: it runs the pools of a node, and gets its work over a connection."""
