"""The soak finds a protocol that makes no progress, ends with several models, or drops its masks."""

from dataclasses import replace
from itertools import count

import numpy as np
import pytest

from p2pfl.core.machine import Adopt, Emit
from p2pfl.core.trace import PeerFinished
from p2pfl.gossip.group.events import LAST_SUM_FAILED
from p2pfl.gossip.group.star_machine import StarMachine
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation.faults import Delay, Schedule
from p2pfl.simulation.invariants import InvariantViolated, StaysMasked
from p2pfl.simulation.replay import run_traced
from p2pfl.simulation.soak import PATIENCE, Case, plans_of, run_case, standard_network

RING = Case(1, "none", topology="ring", peers=4, rounds=2)


def give_up(monkeypatch, round):
    advance = AggregationRound.advance

    def gives_up(self, *arguments, **options):
        if self.outcome is None and self.terms.round == round:
            self.give_up()
        return advance(self, *arguments, **options)

    monkeypatch.setattr(AggregationRound, "advance", gives_up)


def rewrite(monkeypatch, change):
    handle = StarMachine.handle
    monkeypatch.setattr(StarMachine, "handle", lambda *given: [new for each in handle(*given) for new in change(each)])


@pytest.mark.parametrize("faults", [(), (Delay(0.0, 0.1, 0.01),), (Delay(90.0, 91.0, 0.01),)])
def test_a_lost_round_that_no_fault_has_touched_is_found(monkeypatch, faults):
    give_up(monkeypatch, 1)
    case = Case(1, faults=Schedule(faults), peers=3)
    assert "have lost round 1 without a fault" in run_case(case)
    assert "have lost round 1 without a fault" in run_traced(case)[1]


def test_a_graph_that_ends_with_several_models_is_found(monkeypatch):
    values = count()

    def with_own_model(effect):
        is_end = isinstance(effect, Emit) and isinstance(effect.event, PeerFinished)
        return [Adopt(99, np.full(64, next(values), np.float32)), effect] if is_end else [effect]

    rewrite(monkeypatch, with_own_model)
    assert "never had its model" in run_case(RING)
    assert "end with different models" in run_case(replace(RING, release="0.6.0"))


def test_an_upload_without_masks_is_found(monkeypatch):
    monkeypatch.setattr("p2pfl.simulation.standard._mask_terms", lambda *_: None)
    assert "uploads without masks in round 0" in run_case(Case(1, "none", peers=3))


def test_a_peer_may_settle_only_under_terms_with_a_fall_back_and_after_it_has_said_so(monkeypatch):
    case = replace(RING, release="0.6.0")
    give_up(monkeypatch, 1)
    standard_network(case).run(PATIENCE)
    strict = StaysMasked(plans_of(case).rounds[0], may_fall_back=False)
    with pytest.raises(InvariantViolated, match="sends its model without masks"):
        standard_network(case, checks=[strict]).run(PATIENCE)
    rewrite(
        monkeypatch, lambda effect: [] if isinstance(effect, Emit) and effect.event == LAST_SUM_FAILED else [effect]
    )
    assert "sends its model without masks" in run_case(case)
