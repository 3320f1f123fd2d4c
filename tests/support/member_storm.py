"""Engines whose members change in a storm: nodes come, get a vote, lose it and are removed, while messages are
lost, repeated and delayed, nodes are cut off, and power is cut.

Whoever wants a change proposes it by the newest list that its node knows, and does not wait for the change
before it. So the leader's own check is all that keeps the majorities together.
"""

from __future__ import annotations

import random
from typing import Any

from oncekeeper.raft.consensus.base import Limits
from oncekeeper.raft.members import GET_VOTE, STAY, Member, Members, MembersChange, encode_change
from oncekeeper.raft.messages import MEMBERS, AppendReply, ForwardedCommands, Message, Vote, VoteRequest
from tests.support.raft_net import MemoryJournal, MemorySnapshots, Net

WISHES = (GET_VOTE, GET_VOTE, GET_VOTE, STAY)


class TwoTruths(AssertionError):
    """Two replicas, or two incarnations of one, do not agree on what was committed."""


class Witness:
    """Sees every entry that any incarnation of any node applies, and every leader."""

    def __init__(self) -> None:
        self.applied: dict[int, bytes] = {}
        self.leaders: dict[int, str] = {}
        self.committed = 0

    def hear(self, net: Net, source: str, target: str, message: Message) -> None:
        """Checks that the sender's disk has all that the message promises."""
        journal = net[source].journal
        leader = net[target].engine
        if not isinstance(message, Vote | VoteRequest | AppendReply) or message.term < journal.synced_vote[0]:
            return
        term, vote = journal.synced_vote
        if message.term > term or (isinstance(message, Vote) and vote != target):
            raise TwoTruths(f"{source} sends {message}, and its disk has term {term} and vote {vote}")
        if isinstance(message, AppendReply) and leader.is_leader and leader.term == term:
            index = message.match
            if index >= max(leader.first_index, journal.synced[0][1]):
                ours = [each[2] for each in journal.synced if each[1] == index]
                if index > leader.last_index or ours != [leader.entry_term(index)]:
                    raise TwoTruths(f"{source} acknowledges index {index}, which its disk lacks")

    def watch(self, net: Net) -> None:
        for name, node in net.nodes.items():
            engine = node.engine
            for command, index, _ in node.journal.entries[1:]:
                if index > engine.applied_index:
                    break
                if self.applied.setdefault(index, command) != command:
                    raise TwoTruths(f"{name} applied another entry at index {index}")
        for name in net.leaders():
            term = net[name].engine.term
            if self.leaders.setdefault(term, name) != name:
                raise TwoTruths(f"{name} and {self.leaders[term]} lead in term {term}")


class MemberStorm:
    def __init__(self, seed: int, losses: bool = False, slow: bool = False) -> None:
        """``losses``: journals are lost, too, however many. There may be no leader any more then.
        ``slow``: the disks change their speed all the time."""
        self.losses = losses
        self.slow = slow
        self.chance = random.Random(seed)
        self.net = Net(
            voters=self.chance.choice([1, 2, 3, 3, 4]),
            seed=seed,
            limits=Limits(compact_entries=self.chance.choice([20, 1000]), kept_entries=4),
        )
        self.witness = Witness()
        self.held: list[tuple[str, str, Message]] = []
        self.changes: list[tuple[str, int, int]] = []
        self.made = 0
        self.net.alter = self._alter
        self.net.connect_all()

    def _alter(self, source: str, target: str, message: Message) -> list[Message]:
        self.witness.hear(self.net, source, target, message)
        roll = self.chance.random()
        if roll < 0.03:
            return []
        if isinstance(message, ForwardedCommands):
            return [message]
        if roll < 0.08:
            self.held.append((source, target, message))
            return []
        return [message, message] if roll < 0.12 else [message]

    # --- changes ------------------------------------------------------------------------------------------------

    def change(self, by: str) -> None:
        """Proposes a random change of the list that this node knows."""
        net = self.net
        draw = self.chance
        after, members = net[by].engine.members
        observers = [member for member in members.all if not member.votes]
        voters = list(members.voters)
        roll = draw.random()
        if roll < 0.3 and len(members.all) < 6:
            name = f"n{len(net.nodes) + 1}"
            new = members.with_member(Member(name, votes=False, wish=draw.choice(WISHES)))
            net.add(name, new)
            for other in net.nodes:
                if other != name and draw.random() < 0.9:
                    net.connect(name, other)
        elif roll < 0.7 and observers:
            chosen = draw.choice(observers)
            votes = chosen.wish == GET_VOTE or draw.random() < 0.2  # the leader refuses the latter
            new = members.with_member(Member(chosen.name, votes=votes, wish=STAY if votes else GET_VOTE))
        elif len(voters) > 1:
            name = draw.choice(voters)
            if name == net[by].engine.leader_id:
                others = [other for other in voters if other != name]
                net[name].engine.hand_over(draw.choice(others))
                return
            gone = draw.random() < 0.5
            less = Member(name, votes=False, wish=draw.choice(WISHES))
            new = members.without(name) if gone else members.with_member(less)
        else:
            return
        self.propose(by, after, new)

    def propose(self, by: str, after: int, members: Members) -> int:
        node = self.net[by]
        sequence = node.propose(encode_change(MembersChange(after, members)), MEMBERS)
        self.changes.append((by, node.incarnations, sequence))
        return sequence

    # --- the storm ----------------------------------------------------------------------------------------------

    def run(self, rounds: int = 80) -> None:
        net = self.net
        draw = self.chance
        for number in range(rounds):
            name = draw.choice(sorted(net.nodes))
            if self.slow:
                net[draw.choice(sorted(net.nodes))].slow_down(draw.choice([0.0, 0.03, 0.1, 0.5, 2.0]))
            roll = draw.random()
            if roll < 0.25:
                if name not in net.down:
                    net[name].propose(b"%d" % number)
            elif roll < 0.55:
                leaders = net.leaders()
                by = draw.choice(leaders) if leaders and draw.random() < 0.8 else name
                if by not in net.down:
                    self.change(by)
            elif roll < 0.6:
                net.isolate(name)
            elif roll < 0.7:
                self._split()
            elif roll < 0.8:
                for other in sorted(net.nodes):
                    if other not in net.down:
                        net.join(other)
            elif roll < 0.87 and name not in net.down:
                net.crash(name)
                if self.losses and draw.random() < 0.5:
                    self._lose_journal(name)
            elif net.down:
                net.restart(draw.choice(sorted(net.down)))
            self._let_late_ones_arrive()
            net.run(draw.choice([0.003, 0.01, 0.05, 0.3, 1.5]))
            self.witness.watch(net)

    def _lose_journal(self, name: str) -> None:
        node = self.net[name]
        if any(members.voters == (name,) for members in node.engine.lists_from(0)):
            return  # it was the only voter, so nobody else has what it committed
        node.journal, node.snapshots = MemoryJournal(), MemorySnapshots()
        node.journal.rejoining = True

    def _split(self) -> None:
        """Divides the network into two halves."""
        names = sorted(self.net.nodes)
        half = set(self.chance.sample(names, self.chance.randint(1, len(names) - 1 or 1)))
        for one in names:
            for other in names:
                if one < other and (one in half) != (other in half):
                    self.net.disconnect(one, other)
                elif one < other:
                    self.net.connect(one, other)

    def _let_late_ones_arrive(self) -> None:
        for late in self.chance.sample(self.held, min(3, len(self.held))):
            self.held.remove(late)
            if frozenset(late[:2]) in self.net.links:
                self.net.flying.appendleft(late)

    def calm(self) -> Members:
        """Ends the storm: all nodes run again, except for those that were removed. Returns the last list."""
        net = self.net
        net.alter = lambda source, target, message: [message]
        for node in net.nodes.values():
            node.sync_s = 0.0
        for name in sorted(net.down):
            net.restart(name)
        net.connect_all()
        net.run(8)
        self.witness.watch(net)
        newest = max((node.engine.members for node in net.nodes.values()), key=lambda each: each[0])[1]
        for name in newest.removed:
            if name in net.nodes and name not in net.down:
                net.crash(name)
        for name in [each for each in net.nodes if newest.get(each) is None and each not in net.down]:
            net.crash(name)  # its addition was lost
        net.elect()
        net.run(2)
        self.witness.watch(net)
        (leader,) = net.leaders() or ("",)
        if not leader:
            raise AssertionError("all nodes run and reach each other, and nobody leads")
        return net[leader].engine.members[1]


def storm(seed: int, rounds: int = 80, slow: bool = False) -> MemberStorm:
    made = MemberStorm(seed, slow=slow)
    made.run(rounds)
    members = made.calm()
    _compare(made, members)
    return made


def storm_with_lost_journals(seed: int, rounds: int = 80) -> bool:
    """Returns whether the members could go on afterwards."""
    made = MemberStorm(seed, losses=True)
    made.run(rounds)
    try:
        members = made.calm()
    except TwoTruths:
        raise
    except AssertionError:
        return False  # too many journals were lost
    _compare(made, members)
    return True


def _compare(made: MemberStorm, members: Members) -> None:
    states: list[Any] = [made.net[name].machine.counts for name in members.names]
    if any(state != states[0] for state in states):
        raise TwoTruths("the members' states differ")
