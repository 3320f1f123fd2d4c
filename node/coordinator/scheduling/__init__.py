"""Chooses which of the tasks that may start are claimed next, and for which workers."""
