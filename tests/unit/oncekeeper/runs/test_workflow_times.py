"""Of a message and its timeout the earlier one wins, and a deadline stays where it is."""

import asyncio
from contextlib import suppress

import pytest

from oncekeeper import App
from oncekeeper.workflows import receive_async, sleep_async


async def _own_timeout():
    return await receive_async("bid", timeout="10m")


async def _timeout():
    with suppress(TimeoutError):
        async with asyncio.timeout(600):
            return await receive_async("bid")


async def _wait_for():
    with suppress(TimeoutError):
        return await asyncio.wait_for(receive_async("bid"), 600)


@pytest.mark.thinned(3)
@pytest.mark.parametrize("wait", [_own_timeout, _timeout, _wait_for])
@pytest.mark.parametrize("other_alarm", ["1m", "1h"])
@pytest.mark.parametrize(("sent_after", "expected"), [("9m", 7), ("11m", None)])
def test_the_earlier_one_wins_in_a_paused_queue(oncekeeper_cluster, wait, other_alarm, sent_after, expected):
    app = App("auction")

    @app.task(on_doubt="rerun")
    def announce() -> None: ...

    @app.workflow
    async def auction() -> int | None:
        await announce.submit().result_async(timeout=other_alarm)
        return await wait()

    run = auction.submit()
    oncekeeper_cluster.advance("1s")
    oncekeeper_cluster.pause()
    oncekeeper_cluster.advance(sent_after)
    for name in ["other"] * 5 + ["bid"]:
        run.send(name, 7)
    oncekeeper_cluster.advance("2h")
    oncekeeper_cluster.resume()
    assert run.result() == expected


@pytest.mark.parametrize("is_paused", [False, True])
def test_one_deadline_holds_for_a_whole_loop(oncekeeper_cluster, is_paused):
    @App("auction").workflow
    async def auction() -> list[int]:
        await sleep_async("1d")
        deadline = asyncio.get_running_loop().time() + 3600
        bids = []
        with suppress(TimeoutError):
            while True:
                async with asyncio.timeout_at(deadline):
                    bids.append(await receive_async("bid"))
        return bids

    run = auction.submit()
    oncekeeper_cluster.advance(86_401)
    if is_paused:
        oncekeeper_cluster.pause()
    for bid in range(5):
        oncekeeper_cluster.advance("19m")
        run.send("bid", bid)
    oncekeeper_cluster.resume()
    assert run.result() == [0, 1, 2]
