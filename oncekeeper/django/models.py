"""The two tables, as models: so ``migrate`` makes them, and Django's tests empty them. Their columns are those of
oncekeeper/sql/, and a released format never changes."""

from django.db import models


class OutboxTask(models.Model):
    """A task that waits for the nodes, or that they have refused."""

    number = models.BigAutoField(primary_key=True)
    app = models.CharField(max_length=200)
    handler = models.CharField(max_length=200)
    queue = models.CharField(max_length=200)
    task_key = models.TextField()
    body = models.TextField()
    ttr_ms = models.BigIntegerField()
    due_ms = models.BigIntegerField()
    then = models.CharField(max_length=20)
    traceparent = models.CharField(max_length=100)
    refused = models.TextField(null=True)

    class Meta:
        db_table = "oncekeeper_outbox"
        default_permissions = ()


class EffectMark(models.Model):
    """Says that a task with ``checks.django()`` has committed its transaction. Rows whose ``cluster`` begins with
    "+" say how old the table is (oncekeeper/sql/witness.py)."""

    pk = models.CompositePrimaryKey("cluster", "task_id")
    cluster = models.CharField(max_length=64)
    task_id = models.CharField(max_length=64)
    fence = models.BigIntegerField()
    at = models.DateTimeField()
    partial = models.BooleanField()

    class Meta:
        db_table = "oncekeeper_effects"
        default_permissions = ()
