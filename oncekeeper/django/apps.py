"""What Django calls when it starts."""

from django.apps import AppConfig
from django.core import checks
from django.db import connections
from django.db.backends.signals import connection_created

from oncekeeper.client import Client
from oncekeeper.django.django_run import watch
from oncekeeper.django.isolation import guard_cluster, note_real_databases
from oncekeeper.django.system_checks import check_connections, check_set_up


class OncekeeperConfig(AppConfig):
    name = "oncekeeper.django"
    label = "oncekeeper"

    def ready(self) -> None:
        note_real_databases()
        checks.register(check_set_up, "oncekeeper")
        checks.register(check_connections, "oncekeeper", checks.Tags.database)
        connection_created.connect(watch)
        for each in connections.all(initialized_only=True):
            watch(each)
        if guard_cluster not in Client.guards:
            Client.guards.append(guard_cluster)
