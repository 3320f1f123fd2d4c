"""Runs Celery's own integration tests of its canvas on our nodes: `make celery-canvas`."""
