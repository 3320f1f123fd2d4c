from django.db import migrations, models

FIELDS = [
    ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
    ("text", models.TextField()),
]


class Migration(migrations.Migration):
    operations = (migrations.CreateModel(name="Effect", fields=FIELDS),)
