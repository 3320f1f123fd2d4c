"""Finds the tasks and nodes that need a person."""
