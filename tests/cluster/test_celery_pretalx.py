"""pretalx, a real application of Django and Celery, with its own commands. Only its broker's URL names
Oncekeeper."""

from __future__ import annotations

import asyncio
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import pytest
from aiosmtpd.controller import Controller

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.free_ports import free_ports
from tests.support.celery_programs import START_S, Programs, kill
from tests.support.cli_shop import oncekeeper
from tests.support.programs import ROOT, run_program, tool
from tests.support.redis_server import redis_server

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

SPEAKERS = [f"speaker{number:02}@conference.test" for number in range(30)]
MAKE_TABLES = """
import django
from django.apps import apps
from django.conf import settings
from django.core.management import call_command

django.setup()
settings.MIGRATION_MODULES = {app.label: None for app in apps.get_app_configs()}
call_command("migrate", run_syncdb=True)
"""
"""Makes the tables from the models, because pretalx's hundreds of migrations take long."""
RESET_PASSWORDS = f"""
import django
django.setup()
from pretalx.common.models.settings import GlobalSettings
from pretalx.person.domain.user import reset_password
from pretalx.person.models import User

GlobalSettings().settings.update_check_enabled = False
for address in {SPEAKERS}:
    reset_password(User.objects.create(email=address, name="Speaker"))
"""


class MailServer:
    """Asks for another try of the first mail. Takes the tenth, and never confirms it."""

    def __init__(self) -> None:
        self.delivered: list[str] = []
        self._was_busy = False

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:
        if not self._was_busy:
            self._was_busy = True
            return "452 try again later"
        self.delivered += envelope.rcpt_tos
        if len(self.delivered) == 10:
            await asyncio.Event().wait()
        return "250 OK"


def installed(folder: Path) -> str:
    """Returns a folder for PYTHONPATH that has only Oncekeeper, with its entry points."""
    (about := folder / "oncekeeper.dist-info").mkdir(parents=True)
    for name in ("METADATA", "entry_points.txt"):
        (about / name).write_text(distribution("oncekeeper").read_text(name))
    (folder / "oncekeeper").symlink_to(ROOT / "oncekeeper")
    return str(folder)


def test_pretalx_sends_each_mail_once_although_its_worker_is_killed(tmp_path: Path):
    python = tool("get-pretalx")
    mails = MailServer()
    (port,) = free_ports(1)
    env = {
        "PYTHONPATH": installed(tmp_path / "packages"),
        "DJANGO_SETTINGS_MODULE": "pretalx.settings",
        "PRETALX_DATA_DIR": str(tmp_path / "pretalx-data"),
        "PRETALX_FILESYSTEM_STATIC": str(tmp_path / "static"),
        "PRETALX_MAIL_HOST": "127.0.0.1",
        "PRETALX_MAIL_PORT": str(port),
        "PRETALX_CELERY_BROKER": "oncekeeper://",
    }
    with redis_server() as redis, Programs(tmp_path, env, python, "pretalx.celery_app") as site:
        site.env["PRETALX_CELERY_BACKEND"] = site.env["PRETALX_REDIS"] = f"redis://127.0.0.1:{redis}"

        def run(*words: str) -> str:
            ran = run_program([python, *words], cwd=tmp_path, env=site.env)
            return ran.stdout + ran.stderr

        (server := Controller(mails, "127.0.0.1", port)).start()
        site.callback(server.stop)
        run("-c", MAKE_TABLES)
        site.callback(oncekeeper, tmp_path, "cluster", "down", "--timeout", "5")
        first = site.worker("first")
        assert "Could not connect" not in run("-m", "pretalx", "check")
        run("-c", RESET_PASSWORDS)
        eventually("a mail is not confirmed", lambda: len(mails.delivered) == 10, START_S)
        kill(first)
        site.worker("second")
        assert "pong" in site.run("inspect", "ping", "-d", "second@host", "-t", "60")
        client = site.enter_context(Client(tmp_path / "oncekeeper-data"))
        eventually("no task is left", lambda: client.request("GET", "/v1/status")["idle"], START_S)
        assert sorted(mails.delivered) == SPEAKERS
        in_doubt = [
            client.handle(row["id"]).info().arguments["kwargs"]["to"] for row in client.tasks("suspect")
        ]
        assert in_doubt == [[mails.delivered[9]]]
