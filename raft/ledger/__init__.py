"""The ledger: the replicated state machine that decides which node may run which task. Start at ledger.py.

It has no I/O, no clock and no randomness, so replicas that apply the same commands have the same state. A command
that breaks a rule gets the answer ``Rejected``, and changes no task.
"""
