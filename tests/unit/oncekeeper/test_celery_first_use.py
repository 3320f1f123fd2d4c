"""A broker's URL makes a cluster only where it clearly names a folder."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper import NoCluster
from oncekeeper.celery import first_use

SERVERS = (
    "localhost localhost/ localhost/0 localhost// localhost:6379/0 localhost: redis rabbit/vhost 127.0.0.1 [::1] "
    "a,b :6379/0 /0 ./redis.sock redis?password=hidden ann:hidden@redis ann:hidden/x@redis"
)


@pytest.fixture
def made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    folders: list[Path] = []
    monkeypatch.chdir(tmp_path)
    for name in ("ONCEKEEPER_CLUSTER", "ONCEKEEPER_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(first_use, "_make_cluster", folders.append)
    return folders


@pytest.mark.parametrize("rest", SERVERS.split())
@pytest.mark.parametrize("is_in_variable", [False, True])
def test_what_may_mean_a_server_is_refused(
    made: list[Path], monkeypatch: pytest.MonkeyPatch, rest: str, is_in_variable: bool
):
    if is_in_variable:
        monkeypatch.setenv("ONCEKEEPER_CLUSTER", rest)
    with pytest.raises(NoCluster, match="broker_url is oncekeeper:///FULL/PATH") as raised:
        first_use.connect(f"oncekeeper://{'' if is_in_variable else rest}", is_worker=True)
    assert (made, "hidden" in str(raised.value)) == ([], False)


@pytest.mark.parametrize(
    ("rest", "folder"), [("", "oncekeeper-data"), ("./redis", "redis"), ("{}/a/0", "a/0")]
)
def test_a_path_is_made(made: list[Path], tmp_path: Path, rest: str, folder: str):
    with pytest.raises(NoCluster, match="does not exist"):  # the fixture makes nothing
        first_use.connect(f"oncekeeper://{rest.format(tmp_path)}", is_worker=True)
    assert made == [tmp_path / folder]
