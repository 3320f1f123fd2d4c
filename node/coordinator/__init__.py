"""Decides what to do with this node's tasks. Pure: no I/O, no clock.

Begin with node/coordinator/coordinator.py.

Words that its files share:

    ledger    the cluster's replicated record of tasks. It grants the *claim*, the right to run a task
    log       the partitions to which tasks are submitted. A task's *offset* is its place in its partition
    position  the offset of a partition at which its next owner would begin to read
    store     a table of waiting tasks beside the log. The position may move past a task that has a *row* there
    epoch     a number that tells this node's present ownership of a partition from its earlier ones
    piece     tasks in the same state that the node handles as one object (``TaskSlice``): a part of one submitted
              batch, or tasks that were submitted singly and that the node has joined
    stream    the tasks of one queue, handler and priority. Delayed ones are a stream of their own
    lane      a pool of workers, with the tasks that wait for it
    value     the arguments that a handler's option ``per`` names, such as one customer's id. A task with a value
              needs a *permit* from the ledger, which keeps the limits or the order for each value
    line      the tasks of one value that wait for a permit
    ticket    a number by which an *event* (an input) names the *effect* (a request for I/O) that it answers

"Ticket" has two more senses. The class ``Ticket`` (node/coordinator/in_flight.py) lists what one proposal, a batch
of commands, has asked of the ledger. In node/coordinator/scheduling/limit_gate.py, a ticket is a place in the queue
for a limit of rate or concurrency. "Stream" has other senses, too, in node/coordinator/scheduling/ and
node/coordinator/working.py.

``now_ms`` is the machine's monotonic clock, and ``wall_ms`` its wall clock. But ``ledger.now_ms`` is the ledger's
own clock, which all replicas share. A ``look_ms`` is the time at which something must be looked at again, usually
by the monotonic clock. At that time the node sends the coordinator the event Tick.
"""
