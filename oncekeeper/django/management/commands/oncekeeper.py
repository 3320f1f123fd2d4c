"""Runs a command of ``oncekeeper`` for this project: `dev`, `run`, `cluster up`, `worker`, `status` and all
others."""

from __future__ import annotations

import sys
from argparse import REMAINDER, ArgumentParser
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError

from oncekeeper.cli.program import run
from oncekeeper.django.conf import NOT_IN_PRODUCTION
from oncekeeper.django.isolation import is_testing

APP = "oncekeeper.django:app"
WITH_APP = (["dev"], ["cluster", "up"], ["cluster", "init"], ["database", "move"])
WITH_FOLDER = (*WITH_APP, ["node", "join"], ["worker"], ["run"])


class Command(BaseCommand):
    help = "Runs a command of oncekeeper with this project's tasks, such as dev, status or cluster up."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("arguments", nargs=REMAINDER)

    def run_from_argv(self, argv: list[str]) -> None:
        """Does not parse the options, because they are oncekeeper's. Django has read its own two already."""
        words = argv[2:]
        for option in ("--settings", "--pythonpath"):
            if option in words:
                del words[words.index(option) : words.index(option) + 2]
            words = [each for each in words if not each.startswith(f"{option}=")]
        try:
            sys.exit(self._run(words))
        except CommandError as error:
            sys.exit(str(error))

    def handle(self, *_: Any, arguments: list[str], **options: Any) -> None:
        if code := self._run(arguments):
            raise CommandError(f"oncekeeper {' '.join(arguments[:2])} has failed", returncode=code)

    def _run(self, words: list[str]) -> int:
        if is_testing():
            raise CommandError(
                "a test must not use the real cluster, so it cannot run `manage.py oncekeeper`"
            )
        if {"--help", "-h"} & set(words) or not _begins(words, WITH_FOLDER):
            return run(words)
        # Not before the other commands: they must work when the project is broken, and print only their own output.
        self.check()
        if _value(words, "--app-dir") is None:
            words = [*words, "--app-dir", str(_project_folder())]
        if words[0] == "dev":
            if not settings.DEBUG:
                raise CommandError(NOT_IN_PRODUCTION)
            self.check_migrations()  # as runserver does
            # Without --keep, the tasks that the node has taken from the outbox would be deleted with its cluster.
            return run([*words, "--keep", APP])
        if words[0] in ("worker", "run"):
            return run([*words, APP])
        is_named = (
            "--coordinate-only" in words or _value(words, "--app") is not None or not _begins(words, WITH_APP)
        )
        return run(words if is_named else [*words, "--app", APP])


def _begins(words: list[str], commands: tuple[list[str], ...]) -> bool:
    return any(words[: len(each)] == each for each in commands)


def _value(words: list[str], option: str) -> str | None:
    for word, following in zip(words, [*words[1:], ""], strict=True):
        if word == option or word.startswith(f"{option}="):
            return word.partition("=")[2] or following
    return None


def _project_folder() -> Path:
    """Returns the folder from which the nodes can import the project."""
    script = Path(sys.argv[0])
    return script.parent if script.name == "manage.py" else Path()
