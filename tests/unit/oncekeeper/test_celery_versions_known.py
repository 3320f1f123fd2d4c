"""A worker says if its Celery is not one that the tests run."""

from __future__ import annotations

import re

import celery
import pytest
from celery.app import trace
from celery.worker.request import Request

from oncekeeper import ApplicationError
from oncekeeper.celery import settings, versions
from tests.support.programs import ROOT

each_worker = pytest.mark.parametrize("check", [settings.check_worker, settings.check])


def test_the_tested_versions_are_those_of_the_lock():
    found = re.findall(
        r"^(celery|kombu|billiard)==(\d+)\.(\d+)", (ROOT / "requirements.lock").read_text(), re.M
    )
    assert {name: (int(major), int(minor)) for name, major, minor in found} == versions.TESTED


@each_worker
@pytest.mark.parametrize(("version", "count"), [("5.7.12", 0), ("5.8.0rc1", 1), ("5.10.0", 1), ("6.0", 1)])
def test_a_newer_series_gets_a_warning(check, version, count, monkeypatch):
    monkeypatch.setattr(celery, "__version__", version)
    warnings = check(celery.Celery(broker="oncekeeper://", set_as_current=False))
    assert sum(f"not tested with celery {version}" in each for each in warnings) == count


@each_worker
def test_missing_parts_are_refused_by_name(check, monkeypatch):
    monkeypatch.delattr(trace, "task_has_custom")
    monkeypatch.delattr(Request, "_announce_revoked")
    with pytest.raises(
        ApplicationError, match=r"trace\.task_has_custom, .*\._announce_revoked, .* celery 5\."
    ):
        check(celery.Celery(broker="oncekeeper://", set_as_current=False))
