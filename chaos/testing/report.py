"""The report on the crashes of a handler, for people (no I/O)."""

from __future__ import annotations

from pathlib import Path

import msgspec

from oncekeeper.chaos.testing.steps import Place

SOURCE_CHARS = 44

NONE = "none"
ONCE = "once"
PART = "in part"
MORE = "more than once"


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """One crash. ``effect`` was measured by the user's function after the process had ended."""

    place: Place
    effect: str  # none, once, in part, more than once
    submitted: int = 0
    """How many tasks the killed run had submitted."""
    answer: bool | None = None
    """The check's answer."""
    error: str = ""
    """The error that the check raised. It counts as "cannot tell"."""
    lie: str = ""
    """Why the answer is wrong, and what would happen in a cluster; empty if the answer is right, or if there is no
    answer."""

    @property
    def unsure(self) -> bool:
        return self.answer is None and not self.lie

    @property
    def where(self) -> str:
        """Returns the place as a text: file and line, or a description."""
        place = self.place
        match place.kind:
            case "never":
                return "it was never started"
            case "start":
                return "before the first line"
            case "end":
                return "after the handler returned"
            case "before":
                return f"{Path(place.file).name}:{place.line}, before {place.call}()"
            case "call":
                return f"{Path(place.file).name}:{place.line}, after {place.call}()"
            case _:
                return f"{Path(place.file).name}:{place.line}"


class CrashReport(msgspec.Struct, frozen=True, kw_only=True):
    """``str(report)`` is the table that a failed test shows."""

    handler: str
    check: str
    findings: tuple[Finding, ...]
    walked: int
    """How many places a run of the handler has. If there are too many, not all are tried, so there are fewer
    findings."""
    libraries: tuple[str, ...] = ()
    """The installed packages that the handler used, but whose lines were not tried as places for a crash."""
    timeout: Finding | None = None
    """The run that got a TimeoutError after its effect. None without a check, or if the check has lied."""

    @property
    def lies(self) -> tuple[Finding, ...]:
        return tuple(each for each in (*self.findings, self.timeout) if each is not None and each.lie)

    @property
    def unsure(self) -> tuple[Finding, ...]:
        return tuple(each for each in self.findings if each.unsure)

    def __str__(self) -> str:
        if (timeout := self.timeout) is not None and timeout.lie:
            return f"{self.handler} got a TimeoutError after its effect ({timeout.where}): {timeout.lie}"
        killed = len(self.findings) - 1  # in the first finding the handler was never started
        some = "" if killed >= self.walked else f" of {self.walked}"
        parts = [f"{self.handler} was killed at {killed}{some} places. {self.check} {self._verdict()}"]
        rows = [("the process died", "effect", "answer", "next line of the handler")]
        rows += map(_row, self.findings)
        widths = [max(len(row[at]) for row in rows) for at in range(3)]
        for at, row in enumerate(rows):
            cells = "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=False))
            parts.append(f"  {cells}  {row[3]}".rstrip())
            if at and (wrong := self.findings[at - 1].lie or self.findings[at - 1].error):
                parts.append(f"    ^ {'A LIE: ' if self.findings[at - 1].lie else ''}{wrong}")
        if self.libraries:
            names = ", ".join(self.libraries)
            parts.append(
                f"  Only the calls of C functions were places in these libraries, not their lines: {names}"
            )
        return "\n".join(parts)

    def _verdict(self) -> str:
        said = "told the truth"
        if self.lies:
            named = list(dict.fromkeys(each.where for each in self.lies))
            more = f" and {len(named) - 3} more" if len(named) > 3 else ""
            said = f"lied at {len(self.lies)} of them: {', '.join(named[:3])}{more}"
        if self.unsure:
            said += f"; it could not tell at {len(self.unsure)}, where a person would be asked"
        return said


def _row(finding: Finding) -> tuple[str, str, str, str]:
    effect = f"{finding.effect}, {finding.submitted} submitted" if finding.submitted else finding.effect
    text = finding.place.source
    source = text if len(text) <= SOURCE_CHARS else text[: SOURCE_CHARS - 1] + "…"
    return finding.where, effect, "raised" if finding.error else str(finding.answer), source


def lie_about(effect: str, answer: bool | None) -> str:
    """Returns why ``answer`` is wrong and what the cluster would do then; an empty text if it is right."""
    # False may be the right answer if only a part of the effect is there. Only the second run shows whether it
    # completes the effect or repeats a part of it.
    match effect, answer:
        case (_, None):
            return ""
        case ("none", True):
            return "no effect stands, and it would never run again: the task is lost"
        case ("once", False):
            return "the effect stands, and it would run again: it takes effect twice"
        case ("in part", True):
            return "a part of the effect stands, and it would never run again: the rest is lost"
        case ("more than once", _):
            return "the effect stands more than once after a single run"
        case _:
            return ""
