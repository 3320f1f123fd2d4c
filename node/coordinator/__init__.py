"""Decides what to do with this node's tasks. Pure: no I/O, no clock. Begin with coordinator.py.

Words that all of its files use:

    ledger    the cluster's replicated record of tasks. It grants the *claim*, the right to run a task
    log       the partitions to which tasks are submitted. A task's *offset* is its place in its partition
    store     a table of waiting tasks beside the log. A task that has a *row* there need not be read from the log
    position  the offset of a partition below which no task need be read again
    epoch     the number of this node's present ownership of a partition
    piece     a slice of neighbouring tasks that are in the same state (``TaskSlice``)
    stream    the tasks of one queue, handler and priority. Delayed ones are a stream of their own
    lane      a pool of workers, with the tasks that wait for it
    value     what ``per`` names, such as one customer. A task needs a *permit* for its value from the ledger
    line      the tasks of one value that wait for a permit
    ticket    a number by which an *event* (an input) names the *effect* (a request for I/O) that it answers

``now_ms`` is the machine's monotonic clock, and ``wall_ms`` its wall clock. A ``look_ms`` is the time at which
something must be looked at again, usually by the monotonic clock. The node sends the event Tick then.
"""
