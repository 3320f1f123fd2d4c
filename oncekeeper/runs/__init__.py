"""How a workflow runs: its history, and the tasks that move it on (docs/internals/workflows.md).

oncekeeper/workflows.py has the names that programs use.
"""
