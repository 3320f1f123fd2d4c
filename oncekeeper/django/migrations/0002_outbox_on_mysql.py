"""On MySQL a table gets the default engine and charset. The outbox needs transactions, and all characters."""

from typing import Any

from django.db import migrations


def convert(apps: Any, schema_editor: Any) -> None:
    if schema_editor.connection.vendor == "mysql":
        schema_editor.execute(
            "ALTER TABLE oncekeeper_outbox ENGINE = InnoDB, CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_bin"
        )


class Migration(migrations.Migration):
    dependencies = (("oncekeeper", "0001_initial"),)
    # MySQL cannot change a table in a transaction.
    operations = (
        migrations.RunPython(
            convert, migrations.RunPython.noop, atomic=False, hints={"model_name": "outboxtask"}
        ),
    )
