"""How workers give back tasks that wait behind slow ones (no I/O).

Short tasks are claimed ahead. If some turn out to be slow, the others would wait in the worker while another
machine has a free slot."""

from typing import Final

BEHIND_SLOW: Final = "it waited behind slow tasks"
"""The error of such a task, which is reported as not started. Its node gives up the claim."""
BEHIND_SLOW_MS: Final = 150
"""Tasks are given back if no worker has begun any for this long."""
GROWING_MS: Final = 1_000
"""The same for a pool of threads that may still grow. It does so after half a second (worker/throttle.py)."""
