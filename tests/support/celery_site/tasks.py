import time

from celery import shared_task
from django.db import connection


def query(sql, *values):
    with connection.cursor() as cursor:
        cursor.execute(sql, values)
        return cursor.fetchall() if cursor.description else None


@shared_task(bind=True)
def note(self, text, seconds=0):
    """Its effect is a row of the table ``notes``. The task holds its connection while it waits."""
    query("INSERT INTO notes (text, task) VALUES (%s, %s)", text, self.request.id)
    time.sleep(seconds)
    headers = self.request.headers or {}
    return {
        "tenant": headers.get("tenant"),
        "expires": bool(self.request.expires),
        **self.request.delivery_info,
    }


def was_noted(text, seconds=0):
    return bool(query("SELECT 1 FROM notes WHERE text = %s", text))


@shared_task(on_doubt=was_noted, absent_after=0)
def checked_note(text, seconds=0):
    query("INSERT INTO notes (text) VALUES (%s)", text)
    time.sleep(seconds)


@shared_task
def add(x, y):
    return x + y


@shared_task
def total(numbers):
    return sum(numbers)
