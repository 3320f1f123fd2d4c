"""Makes both tables, or takes over those that nodes have made for ``App(outbox=...)`` and ``checks.sql``."""

from typing import Any

from django.db import migrations, models


class CreateOrTakeOver(migrations.CreateModel):
    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        tables = () if schema_editor.collect_sql else schema_editor.connection.introspection.table_names()
        if self.options["db_table"] not in tables:
            super().database_forwards(app_label, schema_editor, from_state, to_state)

    def database_backwards(self, *_: Any) -> None:
        """Keeps the table: without its rows, tasks would be lost, or take effect twice."""


OPERATIONS = (
    CreateOrTakeOver(
        name="OutboxTask",
        fields=[
            ("number", models.BigAutoField(primary_key=True, serialize=False)),
            ("app", models.CharField(max_length=200)),
            ("handler", models.CharField(max_length=200)),
            ("queue", models.CharField(max_length=200)),
            ("task_key", models.TextField()),
            ("body", models.TextField()),
            ("ttr_ms", models.BigIntegerField()),
            ("due_ms", models.BigIntegerField()),
            ("then", models.CharField(max_length=20)),
            ("traceparent", models.CharField(max_length=100)),
            ("refused", models.TextField(null=True)),
        ],
        options={"db_table": "oncekeeper_outbox", "default_permissions": ()},
    ),
    CreateOrTakeOver(
        name="EffectMark",
        fields=[
            (
                "pk",
                models.CompositePrimaryKey(
                    "cluster", "task_id", blank=True, editable=False, primary_key=True, serialize=False
                ),
            ),
            ("cluster", models.CharField(max_length=64)),
            ("task_id", models.CharField(max_length=64)),
            ("fence", models.BigIntegerField()),
            ("at", models.DateTimeField()),
            ("partial", models.BooleanField()),
        ],
        options={"db_table": "oncekeeper_effects", "default_permissions": ()},
    ),
)


class Migration(migrations.Migration):
    initial = True
    operations = OPERATIONS
