"""How long the searches on generated input are. `make nightly` and `make search` run them whole."""

import os

IS_WHOLE = "ONCE_TEST_NEW_EXAMPLES" in os.environ


def tries(whole: int) -> int:
    """Returns how many seeds or examples a search gets: in `make test`, a quarter."""
    return whole if IS_WHOLE else -(-whole // 4)
