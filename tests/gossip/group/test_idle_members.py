"""Members that have stopped training hide nobody: whole jobs in the simulated network, and the rule itself."""

import math
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from p2pfl.core.errors import Malformed
from p2pfl.core.machine import Persist, Send, SendBulk
from p2pfl.core.moved import Moved
from p2pfl.core.statements import Advert, encode_body
from p2pfl.core.trace import TOO_FEW_TRAINED, IdleNote, RoundEnded, SuspensionNote
from p2pfl.core.upload_log import Checkpoint, Uploading
from p2pfl.gossip.round.anonymity_sets import AnonymitySets
from p2pfl.gossip.round.blame.accusations import convict
from p2pfl.gossip.round.deadlines import RttEstimator
from p2pfl.gossip.round.idle_members import Cover
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation import standard
from p2pfl.simulation.case import Case
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.faults import Crash, Idle, Schedule
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.log import StepEntry
from p2pfl.simulation.network.spec import PeerSpec
from p2pfl.simulation.standard import standard_network
from tests.gossip.round.dealt import ROUND, TERMS, signed
from tests.pump import FastKeyring

WITHOUT_TERM = "0.7.0"
"""The generation of terms that a job has beside a member on 0.9.0."""
RULE = replace(TERMS, min_trained=3, trained_only=True)


def idle(*peers, at=0.0, until=math.inf):
    return tuple(Idle(at, until, peer) for peer in peers)


def run(faults, **settings):
    """Run a job under all invariants, of which one counts the updates in each sum."""
    network = standard_network(Case(1, "none", Schedule(faults), **settings), log=True, strict=True)
    network.run(600.0)
    return network


def events(network, place, kind):
    return [event for _, event in network.peers[place].events if isinstance(event, kind)]


def rounds(network, place):
    return [each for each in events(network, place, RoundEnded) if not each.settling]


def effects(network, place=None):
    steps = [each for each in network.log if isinstance(each, StepEntry) and place in (None, each.place)]
    return [effect for step in steps for effect in step.effects]


def records(network, kind, place=None):
    written = [each.record for each in effects(network, place) if isinstance(each, Persist)]
    return [record for record in written if isinstance(record, kind)]


def result(network):
    (model,) = {peer.last_model.tobytes() for peer in network.peers}
    return np.frombuffer(model, np.float32)


def test_two_updates_are_not_summed_beside_an_idle_member():
    network = run(idle(2), peers=3)
    assert not records(network, Uploading)
    assert not result(network).any()
    for place in range(3):
        ended = {(each.outcome, each.reason, each.idle, each.held_back) for each in rounds(network, place)}
        assert ended == {("skip", TOO_FEW_TRAINED, ("m2",), ("m0", "m1"))}
        (note,) = events(network, place, IdleNote)
        assert "m2 did not train" in note.text
    assert network.now < run((), peers=3).now, "nobody waits for a timeout"


@pytest.mark.parametrize("settings", [{}, {"halved": True}, {"bits": 16}], ids=str)
def test_the_invariant_notices_two_updates_in_any_encoding(monkeypatch, settings):
    monkeypatch.setattr(Cover, "hidden", lambda _, members: set(members))
    with pytest.raises(InvariantViolated, match="only 2 members of a sum have trained"):
        run(idle(2), peers=3, **settings)


def test_skipped_rounds_get_nobody_suspended():
    network = run(idle(2, 3), peers=4, rounds=7)
    assert all(len(each.enrolled) == 4 for each in rounds(network, 0))
    assert not events(network, 0, SuspensionNote)


def test_a_kept_update_counts_as_trained_until_it_is_summed():
    second_round = next(at for at, event in run(idle(2), peers=3).peers[0].events if isinstance(event, RoundEnded))
    network = run(idle(2, until=second_round - 0.1) + idle(0, at=second_round - 0.1), peers=3)
    assert [(each.outcome, each.idle) for each in rounds(network, 1)] == [
        ("skip", ("m2",)), ("full", ()), ("skip", ("m0",)),
    ]  # fmt: skip


def test_a_kept_update_that_the_algorithm_has_dropped_hides_nobody(monkeypatch):
    second_round = next(at for at, event in run(idle(2), peers=3).peers[0].events if isinstance(event, RoundEnded))
    monkeypatch.setattr(standard, "PeerSpec", partial(PeerSpec, drops_kept=lambda: True))
    network = run(idle(2, until=second_round - 0.1) + idle(0, at=second_round - 0.1), peers=3)
    assert not records(network, Uploading)


def test_what_an_idle_member_has_kept_is_no_update_after_a_restart():
    network = run((*idle(2), Crash(2.0, 2, restart_after=0.2)), peers=3, rounds=5)
    assert {each.moved for each in records(network, Checkpoint, 2) if each.update is not None} == {Moved.NOTHING}
    assert not records(network, Uploading)


@pytest.mark.parametrize("settings", [{"together": True}, {"topology": "ring", "rounds": 1}], ids=["patience", "join"])
def test_a_sum_that_the_job_needs_has_the_bases_in_place_of_too_few_updates(settings):
    network = run(idle(2, 3), peers=4, **settings)
    assert {(each.outcome, each.held_back) for each in rounds(network, 0)} == {("full", ("m0", "m1"))}
    assert not result(network).any()


@pytest.mark.long
def test_only_the_stars_with_an_idle_member_are_skipped():
    network = run(idle(0), peers=6, topology="ring", rounds=5)
    stars = [each for place in range(6) for each in rounds(network, place) if len(each.enrolled) == 3]
    assert {("m0" in each.enrolled, each.outcome) for each in stars} == {(True, "skip"), (False, "full")}
    assert result(network).all()


@pytest.mark.long_except("all")
@pytest.mark.parametrize(
    ("faults", "settings"),
    [(idle(0, 3, 5), {"group": 8, "rounds": 2}), (idle(0, 1, 2), {"peers": 3, "together": True})],
    ids=["three of eight", "all"],
)
def test_a_job_with_enough_updates_or_none_ends_as_without_the_term(faults, settings):
    with_term = run(faults, **settings)
    assert {each.outcome for each in rounds(with_term, 1)} == {"full"}
    assert np.array_equal(result(with_term), result(run(faults, release=WITHOUT_TERM, **settings)))


def test_members_that_all_train_send_the_same_as_without_the_term(monkeypatch):
    def sent():
        return [each.message for each in effects(run((), peers=4)) if isinstance(each, Send | SendBulk)]

    def plans_without_term(case):
        """Keep the charter's hash, on which the leaders depend."""
        plans = plans_of(case)
        return plans._replace(rounds=tuple(replace(plan, trained_only=False) for plan in plans.rounds))

    with_term = sent()
    monkeypatch.setattr(standard, "plans_of", plans_without_term)
    assert with_term == sent()


def test_without_the_term_an_idle_member_leaves_only_a_sum_of_the_least_size():
    three = run(idle(2), peers=3, rounds=2, release=WITHOUT_TERM)
    assert [each.round for each in records(three, Uploading, place=2)] == [0], "the first round may be a warm-up"
    assert [each.outcome for each in rounds(three, 0)] == ["full", "void"]
    assert events(three, 2, IdleNote)
    four = run(idle(2), peers=4, rounds=2, release=WITHOUT_TERM)
    assert [each.outcome for each in rounds(four, 2)] == ["full", "full"]


def test_member_level_dp_hides_an_idle_member():
    network = run(idle(2), peers=3, rounds=1, noise=1.0, clip_norm=1.0)
    assert [(each.outcome, each.idle) for each in rounds(network, 2)] == [("full", ())]


def test_a_dropout_voids_a_sum_that_it_leaves_with_two_updates():
    calm = run(idle(3), peers=4, rounds=1)
    steps = [each for each in calm.log if isinstance(each, StepEntry) and each.place == 2]
    uploads_at = next(step.at for step in steps for each in step.effects if isinstance(each, Persist))
    network = run((*idle(3), Crash(uploads_at + 1e-4, 2, restart_after=1.0)), peers=4, rounds=1)
    assert rounds(network, 0)[0].outcome == "void"


def cover(levels, **terms):
    return Cover.of(replace(RULE, **terms), dict(enumerate(map(int, levels))))


@pytest.mark.parametrize(
    ("levels", "exposed"),
    [("222", ""), ("111", ""), ("000", ""), ("2220", ""), ("2221", ""), ("220", "01"), ("221", "012"), ("110", "01"),
     ("22111", "01")],
)  # fmt: skip
def test_the_most_that_has_moved_needs_three_members(levels, exposed):
    assert cover(levels).exposed == set(map(int, exposed))


def test_each_colluder_needs_one_more_update():
    assert cover("22200", min_trained=4).exposed == {0, 1, 2}


def test_a_correction_of_drift_is_summed_only_beside_updates():
    assert cover("000", has_corrections=True).exposed == {0, 1, 2}
    assert not cover("2220", has_corrections=True).exposed


def test_a_leader_cannot_choose_three_of_five_updates():
    five = cover("22222000")
    assert five.hidden(range(1, 8)) == set(range(1, 8))
    assert five.hidden(range(2, 8)) == {5, 6, 7}


def test_members_that_are_dropped_for_their_base_hide_nobody():
    sets = AnonymitySets((frozenset({0, 1, 2}), frozenset({3, 4, 5})), 3, cover("222200"))
    assert sets.hidden({0, 1, 3, 4, 5}) == ()


def test_the_advert_of_a_member_that_has_trained_is_that_of_older_releases():
    assert encode_body(Advert(ROUND, 0, 0.0)).hex() == "96010000cb0000000000000000c400c400"
    assert signed(1, Advert(ROUND, 0, 0.0, moved=0)).content.moved == Moved.NOTHING
    with pytest.raises(Malformed):
        signed(1, Advert(ROUND, 0, 0.0, moved=3))


def test_without_the_term_nobody_takes_an_advert_that_older_members_cannot_read():
    advert = signed(1, Advert(ROUND, 0, 0.0, moved=0))
    with pytest.raises(Malformed, match="idle"):
        AggregationRound(TERMS, FastKeyring(0), RttEstimator(0.25, 1.0), 0.0).take_statement(advert, 0.0)
    with pytest.raises(Malformed, match="idle"):
        convict((TERMS,), FastKeyring(0), None, (advert, advert))
