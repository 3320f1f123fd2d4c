"""The process beside Celery's worker that makes it a remote worker (docs/internals/celery.md)."""
