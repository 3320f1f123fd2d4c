"""Simulates thousands of clusters with virtual time and simulated faults. They run the real code of the nodes, and
a run's seed decides everything that happens in it.

With ``--members``, some new machines start late, and some never. The simulator also checks that a node gets a vote
only after it has started.

Runs with ``--long-lives`` have no random faults, which could hold up a position for longer than the ledger
remembers. ``--fault "a queue stays paused"`` extends these runs to executed keyed tasks.

In these runs the ledger forgets dead and cancelled tasks after 1.5 s instead of 35 days, and some queues are paused
for longer than that. No task may run again for that reason.

Three of 19 seeds have tasks with rules for their values, and with ``--values`` all have. In most of these runs a
node has so little room for the lines of values that they go to the store and come back all the time.

Three of 17 seeds have remote workers, and ``--workers`` gives each run up to 1,000. They run the real agent and
pools on machines with clocks of their own, and connect to any node. In most of these runs the nodes only
coordinate. The faults whose names begin with ``remote:`` strike workers and their connections. A run ends only when
workers and nodes have forgotten all settled tasks.
"""
