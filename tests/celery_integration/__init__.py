"""Runs Celery's own integration tests on Redis and on Oncekeeper: `make celery-tests`."""
