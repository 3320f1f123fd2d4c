"""A module in no application."""

from django.tasks import task


@task
def lost():
    pass
