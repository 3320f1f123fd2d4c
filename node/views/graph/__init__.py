"""The graph of tasks that wait for each other, or have submitted each other."""
