"""The fixed texts in ``Cancelled.by`` (dedup/claims.py) for tasks that the cluster itself has cancelled."""

LEAD_FAILED = "the failure of task "
"""The start of the text for a task that was cancelled because of another task, whose id follows. People see it in
place of who has cancelled the task. It has two causes, which the text does not tell apart. With ``unique`` or
``debounce``, one task (the *lead*) runs in place of others, and these are cancelled if the lead fails for good or
is cancelled. Or a task that this one waits for (``after``) has ended in one of these ways. Code looks for this
text, so it must not change."""
EXPIRED = "its expiry"
"""The whole text for a task that was cancelled because it has waited longer than its handler's ``expires``. People
read "cancelled by its expiry". Code recognizes expired tasks by this text, so it must not change either."""
