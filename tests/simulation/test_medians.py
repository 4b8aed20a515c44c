"""Medians over groups on a simulated network, with random faults: nobody adopts anything else."""

import numpy as np
import pytest

from p2pfl.core.ids import Round
from p2pfl.core.upload_log import Checkpoint
from p2pfl.gossip.round.chunks import bounds
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.medians import MediansComputed
from p2pfl.simulation.soak import Case, run_case


def case(seed: int, *, masked: bool, mix: str = "standard") -> Case:
    return Case(seed, mix, peers=15, group=3, rounds=2, words=16, masked=masked, median=True)


@pytest.mark.long_except("1-False")
@pytest.mark.parametrize(("seed", "masked"), [(1, False), (2, True)])
def test_under_random_faults_honest_peers_adopt_medians_only(seed: int, masked: bool) -> None:
    assert run_case(case(seed, masked=masked)) == ""


@pytest.mark.long
@pytest.mark.sweep
@pytest.mark.timeout(900)
def test_the_same_for_many_faults() -> None:
    for seed in range(100, 130):
        for mix in ("standard", "hostile"):
            assert run_case(case(seed, masked=seed % 2 == 0, mix=mix)) == "", (seed, mix)


def test_a_base_that_is_no_median_is_found() -> None:
    check = MediansComputed(np.zeros(4, np.float32), bounds)
    check.groups, check.training = 5, 3
    peer = type("Peer", (), {"place": 0, "name": "m0", "lying": False})()
    with pytest.raises(InvariantViolated, match="m0 adopts a base in round 1 that is no median"):
        check._checkpoint(peer, Checkpoint(Round(2), np.ones(4, np.float32), None, Round(1)))
