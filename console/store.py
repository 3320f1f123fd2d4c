"""Keeps what the console must still know after a restart: bulk actions, saved searches, notes on causes, the
activity log, the alerts sent to the webhook, snoozes, and used sign-in links.

It is an SQLite file in the cluster's data directory. A console that runs elsewhere has no such directory: then all
this is in memory, and ends with the process.

If the cluster encrypts, the texts in this file are encrypted too, because searches and actions may quote the
errors of tasks.
"""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import msgspec

from oncekeeper.encryption.keyring import NO_KEYS, KeyMissing, KeyRing
from oncekeeper.errors import InvalidTask
from oncekeeper.message.formats import too_new
from oncekeeper.node.cluster.addresses import ConfigError
from oncekeeper.node.history.sealed_texts import SealedTexts

FORMAT = 1
ACTS_MAX = 10_000  # of each group
NOTES_MAX = 200
SIGN_IN = "sign in"
GROUPS = (
    f"what <> '{SIGN_IN}'",
    f"what = '{SIGN_IN}' AND outcome = ''",
    f"what = '{SIGN_IN}' AND outcome <> ''",
)
"""What people did, who signed in, and who was refused. Each has limits of its own. Otherwise somebody who is
refused again and again could push out what others did."""
_SCHEMA = """
CREATE TABLE IF NOT EXISTS jobs (id INTEGER PRIMARY KEY AUTOINCREMENT, job BLOB, ids BLOB);
CREATE TABLE IF NOT EXISTS views (name TEXT PRIMARY KEY, line TEXT, by TEXT);
CREATE TABLE IF NOT EXISTS acts (
    row INTEGER PRIMARY KEY, at_ms INTEGER, who TEXT, what TEXT, target TEXT, tasks INTEGER, outcome TEXT,
    job INTEGER
);
CREATE TABLE IF NOT EXISTS aside (need TEXT PRIMARY KEY, count INTEGER);
CREATE TABLE IF NOT EXISTS notes (cause TEXT PRIMARY KEY, text TEXT, by TEXT, at_ms INTEGER);
CREATE TABLE IF NOT EXISTS told (key TEXT PRIMARY KEY, title TEXT);
CREATE TABLE IF NOT EXISTS used_links (nonce TEXT PRIMARY KEY, made_ms INTEGER);
"""

_log = logging.getLogger("oncekeeper.console")


class NotStored(Exception):
    """The disk is full or broken."""


class FoundTask(msgspec.Struct):
    id: str
    handler: str | None = None
    error: str | None = None


class BulkJob(msgspec.Struct, kw_only=True):
    """An action on all tasks that a search finds. Its tasks are fixed before the action begins."""

    id: int = 0
    act: Literal["retry", "cancel", "close", "resolve"]
    title: str = ""  # what the tasks have in common, for people
    line: str  # the search as a person writes it
    find: dict[str, str]  # the same search, as parameters of GET /v1/tasks
    by: str  # who made it, and then who started it
    made_ms: int
    reason: str = ""  # why dead letters are closed, or how the person knows the verdict
    verdict: str = ""  # of tasks in doubt: "executed" or "not_executed". The first start fixes it
    rate: int = 0  # tasks a second; 0: as fast as the cluster takes them
    state: Literal["looking", "ready", "running", "stopped", "done", "failed"] = "looking"
    matches: int = 0
    more: bool = False  # the search finds more tasks than a job may have
    handlers: dict[str, int] = {}
    first: list[FoundTask] = []  # some of the tasks, for people
    missing: list[str] = []  # nodes that did not answer, and may know more tasks
    handled: int = 0  # how many of its tasks were sent to the nodes so far
    done: int = 0
    refused: dict[str, int] = {}  # by reason
    examples: dict[str, str] = {}  # one refused task for each reason
    trouble: str = ""
    ended_ms: int = 0


class View(msgspec.Struct, frozen=True):
    name: str
    line: str
    by: str = ""


class Note(msgspec.Struct, frozen=True):
    """What a person knows of the cause of failures."""

    text: str
    by: str
    at_ms: int


class Activity(msgspec.Struct, frozen=True):
    at_ms: int
    who: str
    what: str
    target: str
    tasks: int
    outcome: str  # empty if all went well
    job: int = 0  # if it was a bulk action


class Store:
    """Call it from one thread."""

    def __init__(self, path: Path | None, ring: KeyRing = NO_KEYS) -> None:
        self._texts = SealedTexts(ring)
        try:
            self._open_or_replace(path)
        except (OSError, sqlite3.OperationalError) as error:
            # People need the console most when the disk is full.
            _log.error("%s cannot be used, so notes and searches end with this console: %s", path, error)
            self._open(None)

    def _open_or_replace(self, path: Path | None) -> None:
        if path is not None:
            path.touch(0o600)
        try:
            self._open(path)
        except sqlite3.DatabaseError as error:
            if path is None or isinstance(error, sqlite3.OperationalError):
                raise
            aside = path.with_name(f"{path.name}.damaged")
            _log.error("%s is damaged and was moved to %s: %s", path, aside, error)
            path.replace(aside)
            path.touch(0o600)
            self._open(path)

    def _open(self, path: Path | None) -> None:
        self._db = sqlite3.connect(path or ":memory:", isolation_level=None)
        (found,) = self._db.execute("PRAGMA user_version").fetchone()
        if why := too_new(found, FORMAT):
            self._db.close()
            raise ConfigError(f"{path}: {why}")
        self._db.execute("PRAGMA journal_mode=TRUNCATE")
        if found < FORMAT:
            self._db.execute(f"PRAGMA user_version={FORMAT}")
        self._db.executescript(_SCHEMA)

    def close(self) -> None:
        self._db.close()

    # --- bulk actions -------------------------------------------------------------------------------------------

    def add_job(self, job: BulkJob) -> None:
        job.id = int(self._db.execute("INSERT INTO jobs (job, ids) VALUES ('', '')").lastrowid or 0)
        self.put_job(job)

    def drop_job(self, number: int) -> None:
        self._db.execute("DELETE FROM jobs WHERE id = ?", (number,))

    def put_job(self, job: BulkJob, ids: Sequence[str] | None = None) -> None:
        """Stores how far a job is, and its tasks if they are given."""
        packed = self._texts.seal(msgspec.json.encode(job).decode())
        if ids is None:
            self._db.execute("UPDATE jobs SET job = ? WHERE id = ?", (packed, job.id))
        else:
            self._db.execute(
                "UPDATE jobs SET job = ?, ids = ? WHERE id = ?", (packed, "\n".join(ids), job.id)
            )

    def jobs(self) -> list[BulkJob]:
        """Returns all jobs, the newest first."""
        found = []
        for number, job in self._db.execute("SELECT id, job FROM jobs ORDER BY id DESC"):
            try:
                text = self._texts.open(job) if isinstance(job, str) else job  # bytes are never encrypted
            except (KeyMissing, InvalidTask) as error:
                _log.error("job %d cannot go on: %s", number, error)
            else:
                found.append(msgspec.json.decode(text, type=BulkJob))
        return found

    def ids(self, job: int) -> list[str]:
        (text,) = self._db.execute("SELECT ids FROM jobs WHERE id = ?", (job,)).fetchone()
        return text.split("\n") if text else []

    # --- saved searches -----------------------------------------------------------------------------------------

    def views(self) -> list[View]:
        rows = self._db.execute("SELECT name, line, by FROM views ORDER BY name")
        return [View(name, self._texts.show(line), by) for name, line, by in rows]

    def put_view(self, view: View) -> None:
        """Saves a search under a new name. An empty ``line`` deletes the search of that name."""
        if view.line:
            self._db.execute(
                "INSERT INTO views VALUES (?, ?, ?)", (view.name, self._texts.seal(view.line), view.by)
            )
        else:
            self._db.execute("DELETE FROM views WHERE name = ?", (view.name,))

    # --- notes on causes ----------------------------------------------------------------------------------------

    def notes(self) -> dict[str, Note]:
        rows = self._db.execute("SELECT cause, text, by, at_ms FROM notes ORDER BY at_ms")
        return {cause: Note(self._texts.show(text), *rest) for cause, text, *rest in rows}

    def put_note(self, cause: str, note: Note) -> None:
        """Replaces the note on a cause. An empty text deletes it. Only the newest NOTES_MAX notes are kept."""
        self._db.execute("DELETE FROM notes WHERE cause = ?", (cause,))
        if note.text:
            row = cause, self._texts.seal(note.text), note.by, note.at_ms
            self._db.execute("INSERT INTO notes VALUES (?, ?, ?, ?)", row)
            newest = "SELECT cause FROM notes ORDER BY at_ms DESC LIMIT ?"
            self._db.execute(f"DELETE FROM notes WHERE cause NOT IN ({newest})", (NOTES_MAX,))

    # --- what the webhook was told ------------------------------------------------------------------------------

    def told(self) -> dict[str, str]:
        """Returns the titles of the problems that were reported as new and not yet as gone, by key."""
        return {
            key: self._texts.show(title) for key, title in self._db.execute("SELECT key, title FROM told")
        }

    def put_told(self, key: str, title: str) -> None:
        """Records that the webhook was told of a need. An empty title deletes the record."""
        self._put("told", "key", key, self._texts.seal(title) or None)

    def _put(self, table: str, column: str, key: str, value: object) -> None:
        """Replaces a row, or deletes it if the value is None."""
        try:
            self._db.execute(f"DELETE FROM {table} WHERE {column} = ?", (key,))
            if value is not None:
                self._db.execute(f"INSERT INTO {table} VALUES (?, ?)", (key, value))
        except sqlite3.OperationalError as error:
            # On a full disk, people must see what needs them, and the webhook must go on. After a restart, this row
            # may be as it was before.
            _log.error("the console could not store what was %s: %s", table, error)

    # --- snoozes ------------------------------------------------------------------------------------------------

    def aside(self) -> dict[str, int]:
        """Returns the count of each need that is snoozed, by its name."""
        return dict(self._db.execute("SELECT need, count FROM aside"))

    def put_aside(self, need: str, count: int | None) -> None:
        """Records that a need with this count is snoozed. None deletes the record."""
        self._put("aside", "need", need, count)

    # --- which links were used ----------------------------------------------------------------------------------

    def links_since(self, now_ms: int) -> int:
        """Returns the time since which this file knows all links that were used. For a new file it is now."""
        row = self._db.execute("SELECT made_ms FROM used_links WHERE nonce = ''").fetchone()
        if row is None:
            self._put("used_links", "nonce", "", now_ms)
            return now_ms
        return min(int(row[0]), now_ms)  # if the clock was ahead then, new links must still be valid

    def use_link(self, nonce: str, made_ms: int, oldest_ms: int) -> bool:
        """Returns whether the link was unused. When this returns, the use is on disk, so the link cannot be used
        again after a crash. Forgets links that were made before ``oldest_ms``. Raises NotStored."""
        try:
            added = self._db.execute("INSERT OR IGNORE INTO used_links VALUES (?, ?)", (nonce, made_ms))
            # Delete only after the insert. This link may have expired since it was checked, and deleting its row
            # first would make it look unused.
            self._db.execute("DELETE FROM used_links WHERE nonce <> '' AND made_ms < ?", (oldest_ms,))
        except sqlite3.OperationalError as error:
            raise NotStored(str(error)) from error
        return added.rowcount == 1

    # --- who did what -------------------------------------------------------------------------------------------

    def add_activity(self, act: Activity) -> None:
        seal = self._texts.seal
        row = msgspec.structs.replace(act, target=seal(act.target), outcome=seal(act.outcome))
        try:
            self._db.execute(
                "INSERT INTO acts VALUES (NULL, ?, ?, ?, ?, ?, ?, ?)", msgspec.structs.astuple(row)
            )
            group = GROUPS[1 + bool(act.outcome)] if act.what == SIGN_IN else GROUPS[0]
            self._db.execute(
                f"DELETE FROM acts WHERE {group} AND row <="
                f" (SELECT row FROM acts WHERE {group} ORDER BY row DESC LIMIT 1 OFFSET ?)",
                (ACTS_MAX,),
            )
        except sqlite3.OperationalError as error:
            # The action has been done. On a full disk, people must still be able to sign in and to help.
            _log.error("the console could not store this act: %s: %s", error, act)

    def acts(self, limit: int, sign_ins: int) -> list[Activity]:
        """Returns the newest entries, newest first: up to ``limit`` of what people did, and up to ``sign_ins``
        successful sign-ins, and as many refused ones."""
        newest = " UNION ALL ".join(
            f"SELECT * FROM (SELECT * FROM acts WHERE {group} ORDER BY row DESC LIMIT ?)" for group in GROUPS
        )
        rows = self._db.execute(
            f"SELECT at_ms, who, what, target, tasks, outcome, job FROM ({newest}) ORDER BY row DESC",
            (limit, sign_ins, sign_ins),
        )
        show = self._texts.show
        return [
            Activity(at_ms, who, what, show(target), tasks, show(outcome), job)
            for at_ms, who, what, target, tasks, outcome, job in rows
        ]
