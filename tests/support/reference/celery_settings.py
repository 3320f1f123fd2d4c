"""The tables of what Celery's settings, task options and signals cannot do here."""

from collections.abc import Container, Iterable

from oncekeeper.celery import settings
from tests.support.reference.text import blocks, codes, line, table


def merged(texts: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Returns one row for each text, with all names that have it."""
    names: dict[str, list[str]] = {}
    for name, text in texts:
        names.setdefault(text, []).append(name)
    return [(codes(its_names), line(text)) for text, its_names in names.items()]


def rows(rules: dict[str, settings.SettingRule], without: Container[str] = ()) -> list[tuple[str, str]]:
    return merged((name, rule.text) for name, rule in rules.items() if name not in without)


def markdown() -> str:
    always = settings.REFUSED_BY_BROKER | settings.REFUSED_OPTIONS
    refused = rows(settings.REFUSED, without=always)
    warned = rows(settings.WARNED | settings.WARNED_OPTIONS)
    signals = merged(settings.UNSENT_SIGNALS.items())
    harmless = [(codes(names.split()), line(reason)) for reason, names in settings.HARMLESS.items()]
    return blocks(
        table(("no worker starts with some values of", "what to do"), rows(always)),
        "The other tables are about hosted tasks.",
        table(("nodes do not start with some values of", "what to do"), refused),
        table(("nodes warn about some values of", "what happens instead"), warned),
        table(("signals that are never sent", "note"), signals),
        table(("settings that are not needed", "because"), harmless),
        f"The task options {codes(settings.HARMLESS_OPTIONS.split())} are not needed either.",
    )
