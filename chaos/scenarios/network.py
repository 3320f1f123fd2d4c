"""Scenarios 1 to 8 and 40: faults of the links between nodes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from oncekeeper.chaos.scenarios.run import scenario
from oncekeeper.chaos.scenarios.stage import Stage
from oncekeeper.chaos.strike_and_heal import now_ns

CUT_S = 4.0  # twice the session's timeout, so that sessions lapse during the fault
TERMS_MAX = 10


@scenario(1, "both links of the leader are cut", "a new leader; the old one confirms nothing", smoke=True)
def leader_isolated(stage: Stage) -> None:
    nodes = stage.nodes
    old = nodes.leader()
    others = nodes.others(old)
    cut = nodes.links.cut("leader isolated", [(old, each) for each in others])
    with stage.during(cut, resume_bound_ms=2_000):
        struck = now_ns()  # now all its links are cut
        new = nodes.leader(others)
        stage.notes.append(f"{old} was cut off, {new} leads")
        stage.flow()
        stage.hold(CUT_S / 2)
        until = now_ns()
    # 50 ms later, because answers that were already on their way may still arrive.
    stage.confirms_nothing(old, struck + 50_000_000, until)


@contextmanager
def _few_elections(stage: Stage) -> Iterator[None]:
    """Expects only a few elections in this block. Some are allowed, because on a busy machine a leader may lose its
    term at any time."""
    before = stage.nodes.term()
    yield
    now = stage.nodes.term()
    stage.expect(now - before <= TERMS_MAX, f"terms grew from {before} to {now}")
    stage.notes.append(f"terms {before} to {now}")


@scenario(2, "both links of a follower are cut", "clients see no error; hardly any elections", smoke=True)
def follower_isolated(stage: Stage) -> None:
    nodes = stage.nodes
    follower = stage.random.choice(nodes.followers())
    cut = nodes.links.cut("follower isolated", [(follower, each) for each in nodes.others(follower)])
    with _few_elections(stage), stage.no_submit_fails(), stage.during(cut):
        stage.flow()
        stage.hold(CUT_S)


@scenario(3, "every link is cut", "nothing is claimed; running work ends settled or suspect", smoke=True)
def all_apart(stage: Stage) -> None:
    nodes = stage.nodes
    pairs = list(nodes.links.proxies)
    with stage.during(nodes.links.cut("all apart", pairs)):
        struck = now_ns()  # now all links are cut
        stage.hold(CUT_S)
        until = now_ns()
    for node in nodes.names:
        stage.confirms_nothing(node, struck + 50_000_000, until)


@scenario(4, "one link of three is cut", "available, bounded growth of terms", smoke=True)
def bridge(stage: Stage) -> None:
    nodes = stage.nodes
    middle = stage.random.choice(nodes.names)
    one, other = nodes.others(middle)
    with _few_elections(stage), stage.during(nodes.links.cut("bridge", [(one, other)])):
        stage.flow()
        stage.hold(CUT_S)
        stage.flow()


@scenario(5, "a follower hears nobody, and is heard", "the quorum goes on")
def follower_deaf(stage: Stage) -> None:
    nodes = stage.nodes
    deaf = stage.random.choice(nodes.followers())
    directions = [(each, deaf) for each in nodes.others(deaf)]
    with _few_elections(stage), stage.during(nodes.links.one_way("follower deaf", directions)):
        stage.flow()
        stage.hold(CUT_S)
        stage.flow()


@scenario(
    6, "nobody hears the leader, and it hears all", "it steps down within 2 s, another leads", smoke=True
)
def leader_mute(stage: Stage) -> None:
    nodes = stage.nodes
    mute = nodes.leader()
    directions = [(mute, each) for each in nodes.others(mute)]
    with stage.during(nodes.links.one_way("leader mute", directions)):
        began = time.monotonic()
        stage.within(
            "the mute leader steps down",
            2.0,
            lambda: nodes.roles().get(mute, ("leader", 0))[0] != "leader",
            began,
        )
        nodes.leader(nodes.others(mute))
        stage.flow()


@scenario(7, "every link is cut for 0.3 s of each second", "no livelock")
def links_flapping(stage: Stage) -> None:
    nodes = stage.nodes
    links = nodes.links
    pairs = list(links.proxies)
    stage.notes.append("every link was cut and mended each second, ten times")
    for _ in range(10):
        with nodes.faults.standing(links.cut("flap", pairs)):
            stage.hold(0.3)
        stage.hold(0.7)


@scenario(8, "150 ± 100 ms, 10 KB/s, in slices of 64 bytes", "slower, and nothing else")
def links_slow(stage: Stage) -> None:
    fault = stage.nodes.links.slow(
        "slow links", latency_ms=150, jitter_ms=100, kilobytes_per_s=10, slice_bytes=64
    )
    with stage.no_submit_fails(), stage.during(fault):
        stage.flow(20, 60.0)
        stage.hold(CUT_S)


@scenario(40, "messages are held back while their links are dialled again", "nothing committed is cut")
def links_stale(stage: Stage) -> None:
    nodes = stage.nodes
    pairs = list(nodes.links.proxies)
    for delay_ms in (300, 700, 1_500):
        with nodes.faults.standing(nodes.links.held("stale messages", pairs, delay_ms)):
            for _ in range(3):
                stage.hold(stage.random.uniform(0.2, 0.6))
                # The nodes connect again at once. Data of the old connection arrives after that, or never.
                nodes.links.reset([stage.random.choice(pairs)])
    stage.notes.append("messages were held for up to 1.5 s while their links were dialled again, nine times")
