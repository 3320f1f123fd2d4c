"""A Django project with Celery, as Celery's manual sets it up. It knows nothing of Oncekeeper but the broker's URL.
Tests copy this folder as ``mysite``."""

from .celery import app as celery_app

__all__ = ["celery_app"]
