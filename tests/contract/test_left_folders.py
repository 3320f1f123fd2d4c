"""What becomes of a killed worker's journal folder. tests/cluster/test_late_effects.py kills real workers."""

import errno
import fcntl
import os
import tempfile

import pytest

from oncekeeper.node.agent.journal_folder import FOLDER_PREFIX, IN_USE, journal_folder
from oncekeeper.node.agent.left_folders import clear_left_folders
from oncekeeper.node.pools import evidence


@pytest.fixture
def journal(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    folder = tmp_path / f"{FOLDER_PREFIX}killed"
    (folder / "work" / "1").mkdir(parents=True)
    (folder / IN_USE).touch()
    path = folder / "work" / "1" / "w.journal"
    path.touch()
    return path


def test_a_folder_stays_until_its_reapers_have_ended_and_one_in_use_always(journal, tmp_path, caplog):
    caplog.set_level("INFO", "oncekeeper")
    with journal_folder() as own:
        with journal.open() as of_reaper:
            fcntl.flock(of_reaper, fcntl.LOCK_EX)
            clear_left_folders()
            assert journal.exists()
        clear_left_folders()
        assert list(tmp_path.glob(f"{FOLDER_PREFIX}*")) == [own]
    assert caplog.messages == [
        f"another process has left '{FOLDER_PREFIX}killed': killed its daemons, if any"
    ]


def test_a_program_that_does_not_end_is_logged_once_and_keeps_its_folder(journal, monkeypatch, caplog):
    monkeypatch.setattr(
        evidence, "kill_strays", lambda *_: False
    )  # as for one that is stuck in a disk's driver
    clear_left_folders()
    clear_left_folders()
    assert journal.exists()
    assert caplog.text.count(f"OK_WORK_JOURNAL={journal.stat().st_dev}:{journal.stat().st_ino}") == 1


def test_a_folder_stays_if_the_search_for_its_programs_has_failed(journal, monkeypatch):
    def no_descriptors(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(evidence, "kill_strays", no_descriptors)
        clear_left_folders()
    assert journal.exists()
    clear_left_folders()
    assert not journal.exists()


def test_named_pipes_do_not_block_the_start(journal, tmp_path):
    os.mkfifo(journal.with_name("pipe.journal"))
    (junk := tmp_path / f"{FOLDER_PREFIX}junk").mkdir()
    os.mkfifo(junk / IN_USE)
    clear_left_folders()
    assert list(tmp_path.glob(f"{FOLDER_PREFIX}*")) == [junk]
