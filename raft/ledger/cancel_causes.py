"""The fixed texts in ``Cancelled.by`` (dedup/claims.py) for tasks that the cluster itself has cancelled."""

LEAD_FAILED = "the failure of task "
"""A merged task is cancelled if its lead dies or is cancelled. People see this text and the lead's id in place of
the name of who has cancelled it. Code recognises the cause by this text, so it must not change."""
EXPIRED = "its expiry"  # the same for a task that has expired, without an id
