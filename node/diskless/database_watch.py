"""Watches a container's connections: says why it cannot work, and stops it if only a restart can help.

A new password shows only at the next login, while the open connections go on. From the first refusal the container
claims only tasks that may simply run again (``on_doubt="rerun"``): it could not replace a connection that it loses,
and so could not record their ends. If the refusal lasts, the container lets its tasks end, and exits, so that its
platform starts one with the new password.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from contextlib import suppress
from typing import Final

import psycopg

from oncekeeper.errors import LogUnusable
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.provider_urls import public_url
from oncekeeper.log.postgresql.server_connection import ServerConnection
from oncekeeper.log.postgresql.server_record import Hindrance, record_of
from oncekeeper.node.diskless.database_wait import in_daemon_thread
from oncekeeper.node.node import Node

LOOK_S = 1.0
LOGIN_S = 20.0
"""While tasks run, the login is tested so often. The container may need no new connection for days."""
REFUSED_S = 45.0
"""A shorter refusal may be a mistake that somebody undoes. An exit could then put finished tasks in doubt."""
_LACKS: Final = {"log": "the task log cannot be reached", "workers": "no worker can start"}

_log = logging.getLogger("oncekeeper.node")


class DatabaseWatch:
    def __init__(self, url: str) -> None:
        """Raises LogUnusable if the URL is malformed."""
        try:
            self._address = parse_url(public_url(url), "the database's URL")
        except ValueError as error:
            raise LogUnusable(str(error)) from None
        self._record = record_of(self._address.parameters)
        self.stopped_for = ""
        """Why it has stopped the node; empty if it has not."""

    def troubles(self, node: Node | None) -> dict[str, str]:
        """Returns ``Health.troubles``."""
        found: dict[str, str] = {purpose: each.value for purpose, each in self._record.troubles().items()}
        if node is None:
            return {"start": found.get("command", "it waits for the database")}
        found.pop("command", None)  # our own test of the login
        if (refusal := self._record.refusal) is not None:
            found["login"] = refusal.hindrance.value
        # A connection may be sound, although its statements fail.
        if not node.replica.status().has_quorum:
            found.setdefault("ledger", "it cannot be written")
        if (shipping := node.parts.shipping) is not None and shipping.trouble:
            found.setdefault("history", "it cannot be written")
        if lacks := node.fitness.lacks:
            found.setdefault(lacks, _LACKS[lacks])
        if storing := node.notes.get("storing"):
            found.setdefault("workers", storing)
        return found

    async def run(self, node: Node) -> None:
        """Returns when it has stopped the node."""
        test_at_s = time.monotonic() + LOGIN_S
        while not (why := self._reason_to_restart()):
            await asyncio.sleep(LOOK_S)
            is_due = node.coordinator.running_tasks and time.monotonic() > test_at_s
            if is_due or self._record.refusal is not None:
                test_at_s = time.monotonic() + LOGIN_S
                self._hold_claims(node)
                with suppress(psycopg.Error):  # the record has it
                    await in_daemon_thread(self._log_in)
            self._hold_claims(node)
        self.stopped_for = why
        _log.error("%s. This container lets its tasks end, and exits", why)
        await node.finish_tasks()
        node.stop()

    def _log_in(self) -> None:
        ServerConnection.open(self._address.parameters, "command").close()

    def _hold_claims(self, node: Node) -> None:
        refusal = self._record.refusal
        if (refusal is not None) == node.holds_claims:
            return
        node.hold_claims(refusal is not None)
        if refusal is None:
            del node.notes["refused"]
            _log.warning("the database no longer refuses this container")
        else:
            node.notes["refused"] = (
                f"{refusal.hindrance.value}, so this container claims no new tasks, "
                'except those with on_doubt="rerun"'
            )
            _log.error("%s", node.notes["refused"])

    def _reason_to_restart(self) -> str:
        refusal = self._record.refusal
        if refusal is None or time.monotonic() < refusal.at_s + REFUSED_S:
            return ""
        is_fixed = "password" in self._address.parameters or os.environ.get("PGPASSWORD")
        if refusal.hindrance is Hindrance.PASSWORD and not is_fixed:
            return ""  # libpq reads its file of passwords again at each login
        return f"{self._address}: {refusal.hindrance.value}, and only a restart can bring another"
