"""Decides what to do with this node's tasks. Pure: no I/O, no clock.

Begin with node/coordinator/coordinator.py.

Words that its files share:

    ledger    the cluster's replicated record of tasks. It grants the *claim*, the right to run a task
    log       the partitions to which tasks are submitted. A task's *offset* is its place in its partition
    store     a table of waiting tasks beside the log. The position may pass a task that has a *row* there
    position  the offset of a partition at which its next owner would begin to read
    epoch     the number of this node's present ownership of a partition
    piece     tasks in the same state (``TaskSlice``): a part of one batch, or single tasks that were joined
    stream    the tasks of one queue, handler and priority. Delayed ones are a stream of their own
    lane      a pool of workers, with the tasks that wait for it
    value     what ``per`` names, such as one customer. A task needs a *permit* for its value from the ledger
    line      the tasks of one value that wait for a permit
    ticket    a number by which an *event* (an input) names the *effect* (a request for I/O) that it answers

"Ticket" has two more senses. The class ``Ticket`` (node/coordinator/in_flight.py) lists what one proposal, a batch
of commands, has asked of the ledger. In node/coordinator/scheduling/limit_gate.py, a ticket is a place among those
who wait for a limit. "Stream" has other senses, too, in node/coordinator/scheduling/ and
node/coordinator/working.py.

``now_ms`` is the machine's monotonic clock, and ``wall_ms`` its wall clock. But ``ledger.now_ms`` is the ledger's
own clock, which all replicas share. A ``look_ms`` is the time at which something must be looked at again, usually
by the monotonic clock. The node sends the event Tick then.
"""
