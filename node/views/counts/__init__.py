"""Counts of tasks: by queue, over time, and for an autoscaler."""
