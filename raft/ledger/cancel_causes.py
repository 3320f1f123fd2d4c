"""The fixed texts in ``Cancelled.by`` (dedup/claims.py) for tasks that the cluster itself has cancelled."""

LEAD_FAILED = "the failure of task "
"""With ``unique`` or ``debounce``, one task (the *lead*) runs in place of others. These are cancelled if the lead
fails for good or is cancelled. People see this text and the lead's id in place of who has cancelled them. Code
looks for this text, so it must not change. But it does not prove that there was a lead. Nodes write the same words
when they cancel a task because one that it waits for (``after``) has failed
(node/coordinator/waiting/dependents.py)."""
EXPIRED = "its expiry"
"""The whole text for a task that has waited longer than its handler's ``expires``. Code looks for it, too."""
