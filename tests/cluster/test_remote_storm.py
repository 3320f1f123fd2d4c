"""Remote workers and nodes are lost again and again, with the log in PostgreSQL."""

import os

import pytest

from tests.support import worker_storm
from tests.support.postgres import running_postgres
from tests.support.real_postgres import log_url

pytestmark = [pytest.mark.nightly, pytest.mark.skipif(os.geteuid() != 0, reason="only root can make hosts")]


def test_nothing_is_lost_and_nothing_takes_effect_twice(tmp_path):
    with running_postgres() as port:
        worker_storm.nothing_is_lost_and_nothing_takes_effect_twice(tmp_path, {"log": log_url(port)})
