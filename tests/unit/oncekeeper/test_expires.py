"""Tasks that nobody wants any more after some time do not run then."""

from __future__ import annotations

import pytest

from oncekeeper import App, InvalidHandler
from oncekeeper.chaos.testing import InMemoryCluster

app = App("news", retries=1, retry_delay=600, retry_delay_max=600)


@app.task(expires="5m", on_doubt="rerun")
def send(to: str) -> str:
    if to == "eve":
        raise OSError("busy")
    return to


def test_what_waits_too_long_is_cancelled(oncekeeper_cluster: InMemoryCluster) -> None:
    oncekeeper_cluster.use(app)
    oncekeeper_cluster.pause()
    old = [send.submit("ann"), send.options(key="k").submit("bob"), *send.submit_many([{"to": "cat"}] * 3)]
    due = send.options(delay="9m").submit("dan")
    oncekeeper_cluster.advance("10m")
    new = send.submit("fay")
    oncekeeper_cluster.resume()
    oncekeeper_cluster.run_until_idle()
    assert [each.status() for each in old] == ["cancelled"] * 5
    assert [oncekeeper_cluster.runs(each) for each in old] == [0] * 5
    assert (due.result(), new.result()) == ("dan", "fay")
    assert "cancelled by its expiry" in " ".join(oncekeeper_cluster.why(old[0]))
    assert oncekeeper_cluster.why(old[0])[-1].endswith("A retry would expire, too: submit it anew.")
    oncekeeper_cluster.retry(old[0])  # it is still too old
    oncekeeper_cluster.run_until_idle()
    assert old[0].status() == "cancelled"


def test_a_retry_that_comes_too_late_is_cancelled_too(oncekeeper_cluster: InMemoryCluster) -> None:
    handle = oncekeeper_cluster.submit(send, "eve")
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), oncekeeper_cluster.runs(handle)) == ("cancelled", 1)


def test_an_expiry_must_be_a_time() -> None:
    with pytest.raises(InvalidHandler, match=r"news\.f: expires='soon'"):
        app.task(name="f", expires="soon")(lambda: None)
