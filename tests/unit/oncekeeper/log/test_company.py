"""Whether a writer on PostgreSQL has company does not depend on the speed of the machine."""

from __future__ import annotations

import pytest

from oncekeeper.log.postgresql.company import Company


@pytest.mark.parametrize("commit_s", [0.0001, 0.02])
@pytest.mark.parametrize(("others", "pause", "has_company"), [(0, 0, False), (7, 0, True), (7, 20, False)])
def test_only_appends_at_the_same_time_are_company(commit_s, others, pause, has_company):
    company, ends, found = Company(12), [0] * 12, []
    for turn in range(200):
        began_s, own = turn * (1 + pause) * commit_s, turn % 12
        company.appended(own, ends[own], ends[own] + 1, began_s, began_s + commit_s)
        for writer in range(1 + others):
            ends[(turn + writer) % 12] += 1
        found.append(company.is_there)
    assert any(found) == has_company
