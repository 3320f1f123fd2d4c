"""The faults of simulated runs: some strike at random times, and some at a chosen moment.

Some examples of the second kind:

- A node dies right after its vote, or in the middle of firing a schedule.
- The disks of all followers fail at the same entry, and then the power fails.
- Workers hang in the kernel while their node loses its session.
- The whole cluster is restored from a backup, although tasks have run since.
"""
