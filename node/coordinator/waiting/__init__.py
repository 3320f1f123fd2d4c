"""Tasks that may not start yet. They wait for a time, for other tasks, for their turn or for their queue."""
