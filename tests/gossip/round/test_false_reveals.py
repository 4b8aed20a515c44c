"""Who reveals a false seed to only some members costs no sum, although the others return no shares of it."""

from dataclasses import replace

import pytest

from p2pfl.core.statements import Reveal
from p2pfl.simulation.faults import Lie, Schedule
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.liar import Way, each_own
from p2pfl.simulation.standard import Case
from tests.gossip.round.simulated import outcomes
from tests.simulation.told import run_told


def tell(liar, sent):
    return each_own(liar, sent, lambda said: replace(said, seed=bytes(32)) if isinstance(said, Reveal) else said)


@pytest.mark.long_except("deceived0-complete")
@pytest.mark.parametrize("topology", ["groups", "complete"])
@pytest.mark.parametrize("deceived", [(2, 3), (0, 2, 3)])
def test_members_get_the_true_seed_from_those_that_have_it(monkeypatch, topology, deceived):
    monkeypatch.setitem(LIES, "seed", Way("", tell))
    faults = Schedule((Lie(0.0, 1, "seed", deceived),))
    network = run_told(Case(1, "none", faults, 5, 5, 4, topology=topology, release="0.3.0"), 1000)
    for who in (0, 2, 3, 4):
        assert outcomes(network.peers[who])[:4] == ["full"] * 4
