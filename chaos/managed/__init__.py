"""Containers on a managed PostgreSQL, through the faults of the database itself.

The other scenarios judge the ledger's history. After a restore that history is no longer one line, so these faults
are judged only from outside: by effects, by the tasks that a person must resolve, and by connections.
"""
