"""The task log in a PostgreSQL database, for the nodes of several machines.

It has the tables of the embedded log (oncekeeper/log/tables/log.py), and differs from it in four ways:

- The embedded log is read on the event loop, because a local file is quick. Here the event loop fetches a few new
  tasks asynchronously (oncekeeper/log/postgresql/loop_connection.py), and a thread reads a backlog
  (node/effects/log_access.py).
- Appends run in parallel, because each locks only its partition.
- ``NOTIFY`` wakes the nodes (oncekeeper/log/postgresql/listener.py), and not a datagram after the commit.
- The last commits can be lost not only when a backup is restored, but also in a failover, while nodes run. Offsets
  must not be reused then (oncekeeper/log/postgresql/lives.py).

All connections to PostgreSQL, also those of ledger and history, are oncekeeper/log/postgresql/server_connection.py.
"""
