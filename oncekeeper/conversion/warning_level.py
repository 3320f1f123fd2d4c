"""Lets a warning name the line of the user's program that has caused it, and not a line of Oncekeeper."""

from __future__ import annotations

import os
import sys


def users_level() -> int:
    """Returns the ``stacklevel`` at which the caller's warning names the line that submits."""
    frame = sys._getframe(1)
    level = 1
    ours = os.path.dirname(os.path.dirname(__file__)) + os.sep
    while frame.f_back is not None and frame.f_code.co_filename.startswith(ours):
        frame = frame.f_back
        level += 1
    return level
