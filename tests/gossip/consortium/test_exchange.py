"""The exchange of entries in the simulated network, with crashes, cuts, restored backups and a dishonest member."""

import random

import numpy as np
import pytest

from p2pfl.core.ids import Round, Seconds
from p2pfl.core.ledger import Approve, End, Refuse, Sign, Start, read_entry
from p2pfl.core.machine import (
    BulkOffered,
    Disconnect,
    Finish,
    LinkDown,
    LinkUp,
    Persist,
    Persisted,
    Received,
    RefuseBulk,
    SendBulk,
    SetTimer,
    Started,
    TimerFired,
)
from p2pfl.core.upload_log import NewEntries
from p2pfl.core.wire import JobMessage
from p2pfl.gossip.consortium import costs, exchange, limits
from p2pfl.gossip.consortium.duties import Duty, next_duty, start_of
from p2pfl.gossip.consortium.exchange import ID_BYTES, MAX_PAYLOAD, NEWS, Exchange, Topic
from p2pfl.gossip.consortium.limits import DAY
from p2pfl.gossip.consortium.participants import valid_starts
from p2pfl.gossip.consortium.status import job_status
from p2pfl.simulation.faults import Crash, Cut, Duplicate, Loss, Partition, Reorder, Schedule
from p2pfl.simulation.simnet import Network, PeerSpec
from tests.gossip.consortium.banks import FIRST, NAMES, Bank, ledger_under, proposal, version_of
from tests.gossip.consortium.exchanges import PEERS, machine_of, send

LIAR, JOBS_IN_BUDGET, COST = "d", 2, {"member": 2.0}
FAULTS_END, DECIDING_ENDS, END = 40.0, 50.0, 130.0


class World:
    """What the test knows, and no member: all that was ever sent, and what people approved."""

    def __init__(self, seed):
        self.draw = random.Random(seed)
        self.sent, self.approved, self.ran, self.members = {}, set(), [], {}


class Member:
    """A member's operator and peer around the machine: it decides at random, and does its duties."""

    def __init__(self, name, disk, world):
        self.world, self.bank, self.machine = world, Bank(name, ledger_under()), None
        for line in disk.entries:
            self.bank.ledger.add(read_entry(line))
        self.machine, self.writing = Exchange(self.bank.ledger, name, lambda: 0.0), []
        world.members[name] = self

    @property
    def is_restored(self):
        """The marker and the operator, who confirms when the member has caught up."""
        own = (entry for entry in self.world.sent.values() if entry.author == self.bank.name)
        return any(self.bank.ledger.place(entry.id) is None for entry in own)

    def handle(self, input, now):
        if input == Persisted("own"):
            for entry in self.writing:
                self.bank.ledger.add(entry)
            self.writing, input = [], TimerFired(NEWS)
        effects = self.machine.handle(input, now)
        if input in (Started(), TimerFired("work")):
            effects.append(Finish() if self.world.now() > END else SetTimer("work", Seconds(now + 1)))
            if not self.writing and not self.is_restored and (contents := self.decide(self.world.now())):
                self.writing = [self.bank.entry(content) for content in contents]
                effects.append(Persist("own", NewEntries(tuple(entry.line for entry in self.writing))))
        for effect in effects:
            if isinstance(effect, SendBulk) and effect.message.topic == Topic.ENTRIES:
                entries = map(read_entry, effect.payload.tobytes().splitlines())
                self.world.sent.update({entry.id: entry for entry in entries})
        return effects

    def decide(self, now):
        bank, ledger, draw, me = self.bank, self.bank.ledger, self.world.draw, self.bank.name
        if now < FAULTS_END and draw.random() < 0.04:
            return [proposal(min_members=draw.choice([2, 3]), title=f"{now}")]
        for job in ledger.proposals():
            seen, duty = job_status(ledger, job, me), next_duty(ledger, job, me, 0.0)
            if seen.state == "waiting" and not (job.first(Approve, me) or job.first(Refuse, me)):
                if job.proposer != me and draw.random() < 0.3:
                    return [Refuse(job=job.id)]
                self.world.approved.add((me, job.id))
                return [bank.approval(job)]
            if me == LIAR:
                if now < DECIDING_ENDS and (lies := self.lies(job)):
                    return lies
            elif duty is Duty.START:
                return [start_of(ledger, job)]
            elif duty is Duty.SIGN and len(costs.signed_jobs(ledger, me, "loans")) < JOBS_IN_BUDGET:
                return [bank.signature(job, seen.participants, cost=COST)]
            elif duty is Duty.RUN:
                self.world.ran.append((me, job.id, seen.participants))
                return [End(job=job.id, outcome="done", result=seen.participants.signs[me].charter)]
            elif duty is not None:
                return [End(job=job.id, outcome="lapsed" if duty is Duty.LAPSE else "left")]
        return []

    def lies(self, job):
        """Start a job several times, with any approvals of any job, and sign every start or none."""
        bank, draw = self.bank, self.world.draw
        approvals = [entry for entry in bank.ledger.entries if isinstance(entry.body.content, Approve)]
        approvals = [entry.id for entry in approvals if entry.job == job.id or draw.random() < 0.1]
        if len(approvals) > 2 and len([*job.of(Start, LIAR)]) < 3 and draw.random() < 0.5:
            return [Start(job=job.id, approvals=tuple(draw.sample(approvals, draw.randint(2, len(approvals)))))]
        signed = {sign.start for _, sign in job.of(Sign, LIAR)}
        unsigned = [
            each for each in valid_starts(bank.ledger, job) if LIAR in each.members and each.start not in signed
        ]
        return [bank.signature(job, each) for each in unsigned if draw.random() < 0.5]


def faults_of(draw):
    def when():
        start = draw.uniform(0, FAULTS_END - 10)
        return start, start + draw.uniform(1, 10)

    crashes = [Crash(when()[0], draw.randrange(4), draw.uniform(1, 10), silent=draw.random() < 0.3) for _ in range(3)]
    cuts = [Cut(*when(), *draw.sample(range(4), 2), True), Partition(*when(), ((0, 1), (2, 3)), draw.random() < 0.5)]
    return Schedule((*crashes, *cuts, Loss(*when(), 0.3), Duplicate(*when(), 0.3), Reorder(*when(), 2.0)))


def simulate(seed):
    world, incarnations = World(seed), dict.fromkeys(NAMES, 0)

    def build(name, disk):
        incarnations[name] += 1
        if incarnations[name] > 1 and world.draw.random() < 0.4:
            # A backup is restored. What only this member had is gone for good.
            del disk.entries[world.draw.randint(0, len(disk.entries)) :]
            kept = {line for host in network.peers for line in host.disk.entries}
            world.sent = {key: entry for key, entry in world.sent.items() if entry.line in kept}
            world.ran = [each for each in world.ran if each[0] != name]
        return Member(name, disk, world)

    def spec(name):
        return PeerSpec(
            PEERS[name], name, lambda disk: build(name, disk), None, tuple(PEERS[n] for n in NAMES if n != name)
        )

    network = Network([*map(spec, NAMES)], faults_of(world.draw), seed, charter=FIRST.hash(), strict=True)
    world.now = lambda: network.now
    network.run(END)
    return world


@pytest.mark.long_except("0", "1", "2")
@pytest.mark.parametrize(
    "seed", [*range(25), *(pytest.param(seed, marks=pytest.mark.sweep) for seed in range(25, 150))]
)
def test_under_faults_all_get_every_entry_and_no_job_runs_without_approval(seed):
    world = simulate(seed)
    ledgers = {name: member.bank.ledger for name, member in world.members.items()}
    assert {frozenset(entry.id for entry in ledger.entries) for ledger in ledgers.values()} == {frozenset(world.sent)}
    for name, job, participants in world.ran:
        assert all((member, job) in world.approved for member in participants.members)
        assert len(participants.members) >= ledgers[name].job(job).proposal.min_members
    for name in set(NAMES) - {LIAR}:
        assert all(len({sign.start for _, sign in job.of(Sign, name)}) <= 1 for job in ledgers[name].proposals())
        assert len(costs.signed_jobs(ledgers[name], name, "loans")) <= JOBS_IN_BUDGET
        duties = {next_duty(ledgers[name], job, name, 0.0) for job in ledgers[name].proposals()}
        assert duties <= {None, Duty.SIGN}, "all is done, but for what a budget does not cover"


def test_jobs_do_run_in_these_simulations():
    assert simulate(1).ran


# One machine, and what a dishonest member sends to it


def lines(*entries):
    return b"".join(entry.line + b"\n" for entry in entries)


def test_a_forged_or_damaged_entry_costs_its_sender_the_link():
    machine, ledger = machine_of()
    own, other = (Bank(name, ledger).entry(proposal()).line.split(b" ", 2) for name in "bc")
    for payload in (b" ".join([other[0], own[1], other[2]]), b" ".join([*own[:2], other[2]]), b"\xff", b"\n" * 200):
        assert isinstance(send(machine, ledger, Topic.ENTRIES, payload)[-1], Disconnect)
    assert not ledger.entries


@pytest.mark.parametrize(
    ("topic", "payload"), [(Topic.BUCKETS, b"x"), (Topic.PULL, b"x"), (Topic.DIGEST, b"x"), (9, b"x")]
)
def test_a_wrong_message_costs_its_sender_the_link(topic, payload):
    assert isinstance(send(*machine_of(), topic, payload)[-1], Disconnect)


def test_no_memory_is_taken_for_a_payload_beyond_the_limit():
    machine, _ = machine_of()
    message = JobMessage(FIRST.hash(), Round(0), int(Topic.ENTRIES), FIRST.hash(), MAX_PAYLOAD + 1)
    assert isinstance(machine.handle(BulkOffered(PEERS["b"], message), 0.0)[-1], Disconnect)


def test_an_author_has_so_many_entries_for_each_day(monkeypatch):
    monkeypatch.setattr(limits, "ENTRIES_A_DAY", 3)
    machine, ledger = machine_of()
    flood = [Bank("b", ledger).entry(proposal(title=str(number))) for number in range(9)]
    send(machine, ledger, Topic.ENTRIES, lines(*flood, Bank("c", ledger).entry(proposal())))
    assert [entry.author for entry in ledger.entries] == ["b", "b", "b", "c"]
    send(Exchange(ledger, "a", lambda: DAY), ledger, Topic.ENTRIES, lines(*flood))
    assert len(ledger.entries) == 7


def test_of_an_earlier_version_only_signatures_and_ends_are_taken_and_only_its_members_get_them():
    machine, ledger = machine_of("a", FIRST, version_of(("a", "b", "c", "e"), 2))
    first, removed = FIRST.hash().hex(), Bank("d", ledger)
    proposed, ended = removed.entry(proposal(), first), removed.entry(End(job="0" * 64, outcome="left"), first)
    assert isinstance(send(machine, ledger, Topic.ENTRIES, lines(proposed), version=first)[-1], Disconnect)
    send(machine, ledger, Topic.ENTRIES, lines(ended), version=first)
    assert [*ledger.entries] == [ended]
    pull = {"topic": Topic.PULL, "payload": bytes(4), "version": first, "body": bytes.fromhex(ended.id[:2])}
    assert send(machine, ledger, sender="b", **pull)[-1].payload.tobytes() == lines(ended)
    assert isinstance(send(machine, ledger, sender="e", **pull)[-1], RefuseBulk)


def test_a_member_that_asks_without_end_gets_so_many_answers():
    machine, _ = machine_of()
    digest = Received(PEERS["b"], JobMessage(FIRST.hash(), Round(0), int(Topic.DIGEST), FIRST.hash() + bytes(32)))
    assert sum(len(machine.handle(digest, 0.0)) for _ in range(2 * exchange.MAX_ANSWERS)) == exchange.MAX_ANSWERS


def test_a_digest_that_comes_before_the_link_is_up_is_answered_then():
    ledger, theirs = ledger_under(), ledger_under()
    entry = Bank("a", ledger).write(proposal())
    ahead, behind = Exchange(ledger, "a", lambda: 0.0), Exchange(theirs, "b", lambda: 0.0)
    (digest,) = behind.handle(LinkUp(PEERS["a"]), 0.0)
    assert ahead.handle(Received(PEERS["b"], digest.message), 0.0) == []

    _, buckets = ahead.handle(LinkUp(PEERS["b"]), 0.0)
    (pull,) = send(behind, theirs, Topic.BUCKETS, buckets.payload.tobytes(), sender="a")
    (answer,) = send(ahead, ledger, Topic.PULL, pull.payload.tobytes(), body=pull.message.body[ID_BYTES:])
    assert answer.payload.tobytes() == lines(entry)

    ahead.handle(LinkDown(PEERS["b"], "closed"), 1.0)
    assert [each.message.topic for each in ahead.handle(LinkUp(PEERS["b"]), 2.0)] == [Topic.DIGEST]


def test_a_proposer_learns_who_has_received_its_proposal():
    (proposer, ledger), (other, theirs) = machine_of("a"), machine_of("b")
    entry = Bank("a", ledger).write(proposal())
    pushed = proposer.handle(TimerFired(NEWS), 0.0)[-1]
    assert np.array_equal(pushed.payload, np.frombuffer(lines(entry), np.uint8))
    assert proposer.holders(entry.id) == set()
    send(other, theirs, Topic.ENTRIES, lines(entry), sender="a")
    digest = next(each for each in other.handle(TimerFired("announce"), 0.1) if each.peer == PEERS["a"])
    proposer.handle(Received(PEERS["b"], digest.message), 0.1)
    assert proposer.holders(entry.id) == {"b"}
