"""A job among a hundred members, from its proposal to its end, with real signatures in the simulated network."""

import hashlib
from collections import Counter

import pytest

from p2pfl.core.ids import Seconds
from p2pfl.core.ledger import Approve, End
from p2pfl.core.machine import Finish, Send, SendBulk, SetTimer, Started, TimerFired
from p2pfl.core.wire import encode_header
from p2pfl.crypto.identity import Identity
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.consortium.duties import Duty, next_duty, start_of
from p2pfl.gossip.consortium.exchange import NEWS, Exchange
from p2pfl.gossip.consortium.status import job_status
from p2pfl.simulation.faults import Partition, Schedule
from p2pfl.simulation.simnet import Network, PeerSpec
from tests.gossip.consortium.banks import SIGNERS, Bank, ledger_under, proposal, version_of

MEMBERS, END = 100, 20.0


class Member:
    """Looks at its ledger once a second, approves what it finds, and does its duties."""

    def __init__(self, name, charter, clock):
        self.bank, self.charter, self.clock, self.sent = Bank(name, ledger_under(charter)), charter, clock, Counter()
        self.exchange = Exchange(self.bank.ledger, name, lambda: 0.0)

    def handle(self, input, now):
        effects = self.exchange.handle(input, now)
        if input in (Started(), TimerFired("work")):
            effects.append(Finish() if self.clock() > END else SetTimer("work", Seconds(now + 1)))
            if content := self.decide():
                self.bank.write(content)
                effects += self.exchange.handle(TimerFired(NEWS), now)
        for effect in effects:
            if isinstance(effect, Send | SendBulk):
                copies = 1 if isinstance(effect, Send) else len(effect.peers)
                size = len(encode_header(effect.message)) + effect.message.length
                self.sent.update(messages=copies, bytes=copies * size)
        return effects

    def decide(self):
        ledger, me, names = self.bank.ledger, self.bank.name, self.charter.names()
        if not ledger.proposals():
            return proposal(tuple(names)) if me == names[0] and self.clock() > 2 else None
        (job,) = ledger.proposals()
        if job.first(Approve, me) is None:
            return self.bank.approval(job)
        duty = next_duty(ledger, job, me, 0.0)
        if duty is Duty.SIGN:
            return self.bank.signature(job, job_status(ledger, job, me).participants)
        if duty is Duty.RUN:
            return End(job=job.id, outcome="done", result="1" * 64)
        return start_of(ledger, job) if duty is Duty.START else None


@pytest.mark.long
@pytest.mark.sweep
@pytest.mark.timeout(900)
def test_a_hundred_members_run_a_job_although_a_tenth_is_cut_off_for_a_while(monkeypatch):
    names = [f"m{place:02}" for place in range(MEMBERS)]
    for name in names:
        monkeypatch.setitem(SIGNERS, name, Signer(Identity(hashlib.sha256(name.encode()).digest())))
    charter, peers = version_of(names), {name: SIGNERS[name].identity.peer_id for name in names}
    members = {name: Member(name, charter, lambda: network.now) for name in names}
    specs = [
        PeerSpec(peer, name, lambda _, name=name: members[name], None, tuple({*peers.values()} - {peer}))
        for name, peer in peers.items()
    ]
    away = Partition(1.5, 6.0, (tuple(range(90, MEMBERS)),), silent=False)
    network = Network(specs, Schedule((away,)), 1, charter=charter.hash())
    network.run(END)
    for name, member in members.items():
        ledger = member.bank.ledger
        assert len(ledger.entries) == 2 + 3 * MEMBERS
        assert job_status(ledger, ledger.proposals()[0], name).state == "done"
        assert member.sent["messages"] < 25 * MEMBERS
        assert member.sent["bytes"] < 3e6
