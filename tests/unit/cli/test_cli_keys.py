"""Changes of the keys leave nobody without a key."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from oncekeeper.cli import keys
from oncekeeper.cli.output import CliError
from oncekeeper.encryption.key_source import Source, id_of_key
from tests.support.key_files import ONE, TWO, write_keys

OLD = id_of_key(bytes.fromhex(ONE))


def test_a_key_with_which_another_machine_still_encrypts_is_not_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = Source("file", str(write_keys(tmp_path / "keys", TWO, ONE)))
    nodes = {"n1": {"encrypts": id_of_key(bytes.fromhex(TWO))}, "n2": {"encrypts": OLD}}
    slept: list[float] = []
    monkeypatch.setattr(keys, "_open", lambda _: (None, source))
    monkeypatch.setattr(keys, "_nodes", lambda _: nodes)
    monkeypatch.setattr(keys, "_needed", lambda *_: {})
    monkeypatch.setattr(keys.time, "sleep", slept.append)
    with pytest.raises(CliError, match="n2 still encrypts with it: first run `oncekeeper keys use` there"):
        keys.drop(OLD)
    assert 0 < slept[0] <= keys.UNUSED_S, "programs may not have seen the last change of the file"
    nodes["n2"] = nodes["n1"]
    keys.drop(OLD)
    assert list(source.read()) == [id_of_key(bytes.fromhex(TWO))]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize(("owner", "mode"), [((1234, 1234), 0o600), ((0, 1234), 0o640)])
def test_the_nodes_can_still_read_a_file_that_root_has_changed(
    tmp_path: Path, owner: tuple[int, int], mode: int
) -> None:
    """Its folder belongs to root, as /etc does."""
    file = write_keys(tmp_path / "keys", ONE)
    file.chmod(mode)
    os.chown(file, *owner)
    keys.new(file)
    assert len(Source("file", str(file)).read()) == 2
    now = file.stat()
    assert ((now.st_uid, now.st_gid), now.st_mode & 0o777) == (owner, mode)
