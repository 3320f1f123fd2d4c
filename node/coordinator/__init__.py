"""Decides what to do with this node's tasks. Pure: no I/O, no clock. Begin with coordinator.py.

Words that all of its files use:

    piece     a slice of neighbouring tasks that are in the same state (``TaskSlice``)
    store     the log's store of waiting tasks. A task that has a *row* there need not stay in its partition
    position  the offset of a partition below which no task need be read again
    epoch     the number of this node's present ownership of a partition
    stream    the tasks of one queue, handler and priority
    lane      a pool of workers, with the tasks that wait for it
    line      the tasks of one value of ``per``, such as one customer, that wait for a permit
    ticket    a number by which an event names the effect that it answers

``now_ms`` is the machine's monotonic clock, and ``wall_ms`` its wall clock. A ``look_ms`` is the time at which
something must be looked at again, so the node sends a Tick then.
"""
