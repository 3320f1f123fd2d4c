"""The command line. Scripts rely on its commands, on the output with ``--json``, and on its exit codes.

Exit codes: 0 done, 1 failed, 2 bad usage, 3 cluster unreachable, 4 unknown whether tasks were stored, 5 stored
but not ended, 130 interrupted. With ``--json``, standard output gets exactly one JSON document, also for an error
(``{"error": …}``). Texts for people then go to standard error.

Commands like ``status`` are run often, also in loops, so they must start fast. That is why their modules import
rich, asyncio and most of the product inside their functions.
"""

from __future__ import annotations

import os
import sys


def main() -> None:
    if os.getpid() == 1:  # the first process of a container gets only the signals for which it has a handler
        import signal

        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))

    from oncekeeper.host.libraries import TooOld, require

    try:
        require("typer", "rich", "msgspec")  # without these, no command could even report an error
    except TooOld as error:
        if "--json" in sys.argv:
            import json

            print(json.dumps({"error": str(error)}))
        sys.exit(f"error: {error}")

    from oncekeeper.cli.program import run

    sys.exit(run(sys.argv[1:]))
