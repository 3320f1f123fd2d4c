"""Which arguments an undo gets of its step (no I/O)."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from oncekeeper.conversion.signature import Signature
from oncekeeper.errors import InvalidHandler

RESULT: Final = "result"
ResultUse = Literal["none", "needed", "optional"]


class UndoParameters:
    """An undo names the parameters of its step that it needs, and ``result``. Raises InvalidHandler if it needs
    something else. ``what`` begins that error."""

    def __init__(self, what: str, step: Signature, undo: Signature) -> None:
        theirs = step.listed
        own = undo.listed
        if RESULT in theirs and RESULT in own:
            raise InvalidHandler(
                f"{what} cannot tell the task's result from its parameter {RESULT}: rename that"
            )
        takes_any = any(name.startswith("**") for name in theirs)
        for name in own:
            if undo.needs(name) and name != RESULT and name not in theirs and not takes_any:
                known = ", ".join([*theirs, RESULT])
                raise InvalidHandler(f"{what} needs {name}, and can get only these, by their names: {known}")
        self.result: ResultUse = "none"
        if RESULT in own:
            self.result = "needed" if undo.needs(RESULT) else "optional"
        self._step = step
        self._names = None if any(name.startswith("**") for name in own) else {*own} - {RESULT}

    def body(self, of_step: bytes) -> bytes:
        """Returns the undo's arguments, but for the result."""
        fields = self._step.fields_in(of_step)
        return msgspec.json.encode(
            {name: text for name, text in fields.items() if self._names is None or name in self._names}
        )
