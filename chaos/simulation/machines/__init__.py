"""The simulated nodes: machines, processes, links, disks and clocks.

Processes and workers die between any two steps, or are suspended. Links are cut in one or both directions, or
deliver late. Disks lose unsynced writes, fail and fill up. Clocks drift and jump, and the answers of the task log
get lost. The shared writer dies before it commits or answers, or commits after the programs have given up.
"""
