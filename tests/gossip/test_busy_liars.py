"""A liar that seems busy to only some members must not part them from the others."""

from dataclasses import replace

import numpy as np
from link_jobs import FAST, Job, Run

from p2pfl.core.machine import SendBulk, TimerFired
from p2pfl.core.wire import Chunk, Part
from p2pfl.gossip.group.machine import GroupMachine

DEADLINES = {"round": 12.0, "heartbeat": 1.0, "silence": 4.0, "training": 20.0}
VICTIM = "peer-b"


def run_with_liar(monkeypatch, tell, job):
    """Run a job in which `tell(machine, input, effects)` rewrites the effects of member a."""
    honest = GroupMachine.handle

    def handle(machine, input, now):
        effects = honest(machine, input, now)
        return list(tell(machine, input, effects)) if machine._plan.me == 0 else effects

    monkeypatch.setattr(GroupMachine, "handle", handle)
    return Run(job, patience=200)


def test_useless_payloads_keep_no_member_from_asking_others_for_a_result(monkeypatch):
    def tell(machine, input, effects):
        for effect in effects:
            if isinstance(effect, SendBulk) and effect.message.part is Part.RESULT:
                yield replace(effect, peers=tuple(peer for peer in effect.peers if peer != VICTIM))
            else:
                yield effect
        if isinstance(input, TimerFired):
            useless = Chunk(machine._plan.charter, 50, bytes(32), Part.RESULT, 0, 4)
            yield SendBulk((VICTIM,), useless, np.zeros(4, np.uint8))

    run = run_with_liar(monkeypatch, tell, Job([FAST] * 4, 2e6, 2, 5, terms={"deadlines": DEADLINES}))
    assert all("b" in run.rounds[2, round][1].heard for round in range(2)), str(run)
