"""A worker that looks for a node does not wait for those that are frozen."""

import asyncio
from unittest.mock import Mock

import pytest

from oncekeeper.node.agent.agent import NotWelcome
from oncekeeper.node.agent.first_link import first_link
from oncekeeper.node.links import LinkBroken


async def frozen():
    await asyncio.Event().wait()


async def dead():
    raise LinkBroken("refused")


def link_of(*connects):
    async def find():
        async with asyncio.timeout(60):
            link = await first_link(iter([*connects, *[frozen] * 100_000]), 0.001)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert asyncio.all_tasks() == {asyncio.current_task()}, "the other tries have ended"
        return link

    return asyncio.run(find())


def test_a_node_that_answers_is_found_behind_frozen_and_dead_ones():
    link = Mock()

    async def alive():
        return link

    assert link_of(frozen, frozen, dead, frozen, alive) is link
    assert link.abort.call_count == 0


def test_of_two_links_that_come_together_the_other_is_closed():
    links = [Mock(), Mock()]
    both = asyncio.Barrier(2)

    async def together(link):
        await both.wait()
        return link

    chosen = link_of(lambda: together(links[0]), lambda: together(links[1]))
    assert [link.abort.call_count for link in links] == [int(link is not chosen) for link in links]


def test_an_error_is_raised_if_no_other_try_waits_or_if_it_is_final():
    async def refusing():
        raise NotWelcome("wrong token")

    with pytest.raises(LinkBroken, match="refused"):
        link_of(dead)
    with pytest.raises(NotWelcome, match="wrong token"):
        link_of(frozen, refusing)
