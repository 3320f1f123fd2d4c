"""What people are told after the containers' database went back (node/diskless/lost_times.py finds it out)."""

from __future__ import annotations

import msgspec

from oncekeeper.message.envelope import time_text


class LostCommits(msgspec.Struct, frozen=True):
    """The database may lack what was committed between these times of the epoch."""

    from_ms: int  # 0: it is not known
    until_ms: int  # when the recovery began; 0 if no container has got so far
    sign: str  # how it was noticed

    def title(self) -> str:
        since = time_text(self.from_ms) or "its creation"
        until = f"to {time_text(self.until_ms)}" if self.until_ms else "on"
        return f"The database went back, or may have: its commits from {since} {until} may be lost"

    def advice(self) -> str:
        sign = f"The sign: {self.sign}. " if self.sign else ""
        then = "The next container recovers the cluster"
        if self.until_ms:
            then = "This is shown for a day, or until you run `oncekeeper database acknowledge`"
        return (
            f"{sign}Tasks that were submitted then may be gone, whether they had run or not. Compare your "
            f"application's records of that time with their effects, and submit the missing ones again. {then}."
        )
