"""The ways in which a client's tasks reach the log.

threads, coroutines ─► committer ─┬─► log_handle ──────────────────────────► task log
                                  └─► writer_link ─► node/writer/ ─────────► task log
a client that has only addresses ───► posting ─────► a node's HTTP API ────► task log
"""
