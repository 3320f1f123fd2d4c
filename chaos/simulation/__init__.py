"""Simulates thousands of clusters with virtual time and simulated faults. They run the real code of the nodes, and
a run's seed decides everything that happens in it.

With ``--members``, some new machines start late, and some never. The simulator also checks that a node gets a vote
only after it has started.

Runs with ``--long-lives`` have no random faults, which could hold up a position for longer than the ledger
remembers. ``--fault "a queue stays paused"`` extends these runs to executed keyed tasks.
"""
