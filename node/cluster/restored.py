"""The note in a cluster's directory that says: the whole cluster was put back from a copy.

The note is written as soon as the restore is known, and removed when the cluster has recovered
(node/recovery/recovery.py).
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager
from pathlib import Path

from oncekeeper.message.formats import after_format_line
from oncekeeper.node.cluster.config import ConfigError, NodeConfig
from oncekeeper.node.cluster.files import write_atomically
from oncekeeper.node.cluster.incarnation import Incarnations
from oncekeeper.node.cluster.locks import hold_lock
from oncekeeper.text.text_files import read_text

NAME = "restored"
FORMAT = 1


class RestoreNote:
    def __init__(self, folder: Path, *, is_awaited: bool = False) -> None:
        self._folder = folder
        self.is_awaited = is_awaited

    def write(self, at_ms: int, *, is_exact: bool = False) -> None:
        """Writes the note. Tasks that were submitted after ``at_ms`` (epoch) do not come from the copy.

        ``is_exact``: a person has named the time. Otherwise the time is written with a plus sign, which release
        0.1.0 ignores."""
        write_atomically(self._folder / NAME, f"{at_ms}\n" if is_exact else f"+{at_ms}\n")

    def at_ms(self) -> int:
        """Returns the time in the note, or 0 if there is no note. Raises ConfigError if it is newer or damaged."""
        return int(self._text())

    @property
    def is_exact(self) -> bool:
        return not self._text().startswith("+")

    def _text(self) -> str:
        path = self._folder / NAME
        try:
            text = after_format_line(read_text(path, is_ascii=True), FORMAT).strip()
        except FileNotFoundError:
            return "0"
        except ValueError as error:
            raise ConfigError(f"{path}: {error}") from None
        if not text.removeprefix("+").isdecimal():
            raise ConfigError(
                f"{path}: is damaged, and has no time; write it anew: oncekeeper cluster restored"
            )
        return text

    def remove(self) -> None:
        (self._folder / NAME).unlink(missing_ok=True)

    def is_of(self, node: str) -> bool:
        """Whether the directory of this node was put back, too."""
        return (self._folder / "nodes" / node).is_dir()

    def former_data(self, log: object) -> None:
        """Only the time in the note tells which tasks came with the copy."""

    def lock(self) -> AbstractContextManager[None]:
        """The lock for the one node that recovers the cluster. Raises Locked if another node holds it."""
        return hold_lock(self._folder / "restored.lock", "the recovery of a restored cluster")


def is_in_container(config: NodeConfig) -> bool:
    """Whether the node has a volume of its own, and only reads the cluster's files (node/cluster/containers.py)."""
    is_apart = not config.data_dir.resolve().is_relative_to(config.cluster_dir.resolve())
    return is_apart and not (config.cluster_dir / "nodes").is_dir()


def note_of(config: NodeConfig) -> RestoreNote:
    """Returns the note that counts for this node. In a container it is in the node's own volume."""
    if is_in_container(config) and not (config.cluster_dir / NAME).exists():
        return RestoreNote(config.data_dir, is_awaited=True)
    return RestoreNote(config.cluster_dir)


def copied_node_text(node: str, data_dir: Path) -> str:
    """Returns the error for a copied node if the directories of the other nodes are not on this machine.

    Then a person must say whether only this node was copied, or all of them. A single copied node deletes its
    ledger and learns it again from the others. If all nodes were copied and did that, the ledger would be lost.
    """
    return (
        f"{data_dir} is a copy: its files were made anew since {node} last ran here. If {node} alone was moved or "
        "put back, empty this directory (but for node.toml): it learns everything from the others. If all nodes "
        "were, say `oncekeeper cluster restored` on each machine before any is started; with --nothing-ran if the "
        "cluster has not run since the copy was made"
    )


def has_all_nodes(cluster_dir: Path, nodes: Iterable[str]) -> bool:
    """Whether the directories of all nodes are on this machine."""
    return all((cluster_dir / "nodes" / node).is_dir() for node in nodes)


def is_whole_copy(cluster_dir: Path, nodes: Iterable[str]) -> bool:
    """Whether the directories of all nodes are on this machine, and all are copies.
    Then no node knows more than another."""
    names = list(nodes)
    return has_all_nodes(cluster_dir, names) and all(
        Incarnations(cluster_dir / "nodes" / node).is_copy for node in names
    )
