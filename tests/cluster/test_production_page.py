"""The commands of docs/operate/production.md, word for word, on a host of its own.

The test stands in for systemd and cron, and runs their commands. The chat and the heartbeat monitor are one small
server on that host. ``pip`` and ``rsync`` are not run."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.docs import BLOCK, by_hand
from tests.support.hosts import Hosts
from tests.support.procedures import commands_of
from tests.support.terminal import ON_HOSTS, Terminal

pytestmark = ON_HOSTS

RECEIVER = """
from aiohttp import web

async def note(request):
    print(request.path, await request.text())
    return web.Response()

app = web.Application()
app.router.add_route("*", "/{path:.*}", note)
web.run_app(app, host="127.0.0.1", port=9000)
"""


def test_the_set_up_runs_tasks_survives_a_restore_and_sends_alerts(tmp_path: Path) -> None:
    with Hosts(tmp_path) as hosts:
        terminal = Terminal(hosts)
        home = terminal.folder
        page = by_hand("operate/production.md").replace("/srv/shop", str(home)).replace("/var/", f"{home}/")
        page = re.sub(r"https://\w+\.example\.com", "http://127.0.0.1:9000", page)
        app, folders, create, alerts, _, unit, trial, script, cron, restore = (
            text for _, text in BLOCK.findall(page.partition("## On one machine")[2])
        )
        (home / ".venv").symlink_to(sys.prefix)
        (home / "shop").mkdir()
        (home / "shop/tasks.py").write_text(
            f"from oncekeeper import GiveUp\n{app}@app.task\ndef fail(): raise GiveUp()"
        )
        (home / "backup.sh").write_text(script.replace("rsync", "true"))
        terminal.start(f"python -c '{RECEIVER}' > received")

        def start_service() -> subprocess.Popen[str]:
            service = terminal.start(*re.findall(r"^ExecStart=(.+)", unit, re.M))
            assert '"nodes"' in service.stdout.readline()
            return service

        terminal.run(commands_of(folders)[0].removeprefix("sudo ").replace("--owner shop", ""))
        *shell, _, up, down = commands_of(create)
        terminal.profile += "\n".join([*shell, ""])
        terminal.run("\n".join([up, down, *commands_of(alerts)]))
        service = start_service()
        pong, _, link = map(terminal.run, commands_of(trial))
        assert '"pong"' in pong
        assert link.startswith("http://127.0.0.1:8300/#/login/")

        path, cluster, *jobs = cron.splitlines()
        for job in jobs:
            hosts.run(1, "env", "-i", path, cluster, "sh", "-c", job.split(maxsplit=5)[5])
        assert (home / "received").read_text().split()[-2:] == ["/backup", "/tasks"]

        (backup,) = (home / "backups/oncekeeper").iterdir()
        terminal.run("\n".join(commands_of(restore)[:-1]).replace("/Mon", f"/{backup.name}"))
        assert "#/login/" not in service.stdout.read()
        start_service()
        terminal.run("python -c 'from shop.tasks import fail; fail.submit()'")
        eventually("the chat is told", lambda: "1 dead letter" in (home / "received").read_text())
