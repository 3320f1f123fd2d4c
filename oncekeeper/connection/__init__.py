"""How a program finds the nodes of a cluster, and asks them over HTTP."""
