"""Entries reach a member although the charter has many versions, which may differ for good.

Messages travel in batches here, as on a real link, whose queue then drops the same ones each time. The random delays of
the simulated network would hide that.
"""

import pytest

from p2pfl.core.ledger import End
from p2pfl.core.machine import LinkDown, LinkUp, Received, Send, SendBulk, TimerFired
from p2pfl.gossip.consortium import limits
from p2pfl.gossip.consortium.exchange import (
    BUCKET_BYTES,
    BUCKETS,
    BUCKETS_PULLED,
    ID_BYTES,
    MAX_ANSWERS,
    MAX_DIGESTS,
    NEWS,
    Topic,
)
from p2pfl.simulation.network.host import MAX_BULK
from tests.gossip.consortium.banks import Bank, proposal, version_of
from tests.gossip.consortium.exchanges import PEERS, machine_of, send


class Pair:
    """The members a and b. The present version has the lowest hash, so that sorting would not favor it."""

    def __init__(self, versions):
        charters = [version_of(number=number + 1) for number in range(versions)]
        charters.sort(key=lambda charter: charter.hash(), reverse=True)
        self.earlier = [charter.hash().hex() for charter in charters[:-1]]
        self.members = {name: machine_of(name, *charters) for name in "ab"}

    def write_unheard(self, holder, author, content, version=None):
        machine, ledger = self.members[holder]
        entry = Bank(author, ledger).write(content, version)
        machine.handle(TimerFired(NEWS), 0.0)
        return entry

    def differ_for_good(self, monkeypatch):
        """In each earlier version, d uses up its limit with one entry at a, and with another at b."""
        monkeypatch.setattr(limits, "ENTRIES_A_DAY", 1)
        for version in self.earlier:
            for holder in "ab":
                self.write_unheard(holder, "d", End(job=holder * 64, outcome="left"), version)

    def pass_period(self):
        for sender, receiver in ("ab", "ba"):
            machine, _ = self.members[sender]
            self.deliver(machine.handle(TimerFired("tick"), 0.0), sender, receiver)

    def deliver(self, effects, sender, receiver):
        machine, ledger = self.members[receiver]
        answers = []
        for each in effects:
            if isinstance(each, Send) and each.peer == PEERS[receiver]:
                answers += machine.handle(Received(PEERS[sender], each.message), 0.0)
        queued = [each for each in effects if isinstance(each, SendBulk)]
        for each in queued[-MAX_BULK:]:
            version, body = each.message.body[:ID_BYTES].hex(), each.message.body[ID_BYTES:]
            answers += send(machine, ledger, each.message.topic, each.payload.tobytes(), sender, version, body)
        if answers:
            self.deliver(answers, sender=receiver, receiver=sender)

    def b_has(self, entry):
        _, ledger = self.members["b"]
        return ledger.place(entry.id) is not None


@pytest.mark.parametrize("versions", [5, 30])
def test_a_missed_proposal_does_not_wait_for_earlier_versions(versions, monkeypatch):
    pair = Pair(versions)
    pair.differ_for_good(monkeypatch)
    entry = pair.write_unheard("a", "a", proposal())
    pair.pass_period()
    assert pair.b_has(entry)


def test_each_earlier_version_has_its_turn(monkeypatch):
    pair = Pair(12)
    pair.differ_for_good(monkeypatch)
    entries = [pair.write_unheard("a", "a", End(job="0" * 64, outcome="left"), version) for version in pair.earlier]
    for _ in pair.earlier:
        pair.pass_period()
    assert all(map(pair.b_has, entries))


def test_the_digests_of_many_versions_leave_room_for_entries():
    pair = Pair(MAX_ANSWERS + 1)
    entry = pair.write_unheard("a", "a", proposal())
    pair.pass_period()
    assert pair.b_has(entry)


def test_versions_beyond_those_compared_at_once_have_their_turn():
    pair = Pair(MAX_DIGESTS + 10)
    entries = [pair.write_unheard("a", "a", End(job="0" * 64, outcome="left"), version) for version in pair.earlier]
    for _ in pair.earlier:
        pair.pass_period()
    assert all(map(pair.b_has, entries))


def test_a_restored_member_has_not_caught_up_while_it_lacks_entries_of_earlier_versions():
    pair = Pair(12)
    restored, _ = pair.members["b"]
    entries = [pair.write_unheard("a", "b", End(job="0" * 64, outcome="left"), version) for version in pair.earlier]
    for _ in pair.earlier:
        pair.pass_period()
        assert not restored.compared or all(map(pair.b_has, entries))
    assert restored.compared == restored.fetched == {"a"}


def test_a_link_that_often_breaks_does_not_keep_jobs_waiting_for_ever(monkeypatch):
    pair = Pair(2)
    pair.differ_for_good(monkeypatch)
    (ahead, _), (behind, _) = pair.members.values()
    for since, expected in ((0.0, set()), (100.0, {"a"})):
        behind.handle(LinkDown(PEERS["a"], "closed"), since)
        behind.handle(LinkUp(PEERS["a"]), since)
        for digest in ahead.handle(LinkUp(PEERS["b"]), since):
            behind.handle(Received(PEERS["a"], digest.message), since + 15)
        behind.handle(TimerFired("tick"), since + 15)
        assert behind.compared == expected
        assert not behind.fetched


def test_every_bucket_is_pulled_although_two_versions_differ_for_good():
    machine, ledger = machine_of("a", version_of(number=1), version_of(number=2))
    pulled = {version: set() for version in ledger.versions}
    for _ in range(BUCKETS // BUCKETS_PULLED):
        for version, buckets in pulled.items():
            (pull,) = send(machine, ledger, Topic.BUCKETS, b"x" * BUCKETS * BUCKET_BYTES, version=version)
            buckets.update(pull.message.body[ID_BYTES:])
    assert [len(buckets) for buckets in pulled.values()] == [BUCKETS, BUCKETS]
