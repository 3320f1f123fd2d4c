"""The ledger without Raft: a database orders the commands. docs/internals/diskless.md has the design."""
