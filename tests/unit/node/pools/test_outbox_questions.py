"""A worker's silence means "no outbox" only if nothing tells of one."""

import asyncio

import pytest

from oncekeeper.node.pools.outbox_questions import OutboxQuestions


@pytest.mark.parametrize("next_worker", [None, "silent"])
@pytest.mark.parametrize("is_declared", [False, True])
async def test_the_old_answer_does_not_hide_an_outbox_that_a_deploy_has_added(next_worker, is_declared):
    workers = ["old"]

    def send(worker):
        if worker == "old":
            asyncio.get_running_loop().call_soon(questions.answered, worker, None)

    questions = OutboxQuestions(lambda: workers[-1], send, lambda: is_declared and len(workers) > 1)
    assert await questions.look(60) is None
    workers.append(next_worker)
    looks = [await questions.look(0), await questions.sure_look(0)]
    assert [look is not None and look.is_unknown for look in looks] == [is_declared] * 2
