"""Chooses the invariants for a run of the standard simulated network (`standard.py`).

*Invariants* watch every step of a run, and fail it if the protocol breaks a promise. Which promises hold depends on the
run's settings, its `Case`. What follows from these for all peers alike, such as the groups and the fewest members of a
sum, is read from one peer's *plan*.
"""

import math

from p2pfl.core.ids import Round
from p2pfl.core.machine import Vector
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.chunks import bounds
from p2pfl.simulation.averages import AveragesComputed
from p2pfl.simulation.case import CHANGE_CLIP, CLIP, Case
from p2pfl.simulation.distance import NearHonestMean
from p2pfl.simulation.faults import Idle
from p2pfl.simulation.fixed_point import FixedPoint
from p2pfl.simulation.generations import is_up_to
from p2pfl.simulation.halved import NothingClipped
from p2pfl.simulation.invariants import (
    AgreementProven,
    Bounds,
    Check,
    DoneWithLastAverage,
    EnoughUpdates,
    HonestUnharmed,
    LeastSizes,
    NoRoundLost,
    OffersAnswered,
    OneResult,
    OnlyEntitled,
    SpentOnce,
    StaysMasked,
)
from p2pfl.simulation.medians import MeansComputed, MediansComputed
from p2pfl.simulation.promise import Promise


def invariants_of(case: Case, plan: GroupPlan, initial: Vector) -> list[Check]:
    """Return what every run is checked for, given any peer's plan and the initial model."""
    promise = _promise(case, plan, initial)
    checks = [
        SpentOnce(),
        OffersAnswered(),
        OnlyEntitled(plan, is_masked=case.masked),
        Bounds(),
        NothingClipped(case.words) if case.halved else _check_of_averages(case, plan, promise),
        HonestUnharmed(plan.roster, case.schedule().liars),
        LeastSizes(plan.min_survivors, has_median=case.median or plan.combines),
    ]
    if not (case.noise or case.halved):  # Noise may lead anywhere. The sums of the noisy words are still checked.
        checks.append(NearHonestMean(promise))
    has_idle = any(isinstance(fault, Idle) for fault in case.schedule().faults)
    if has_idle and plan.trained_only:
        checks.append(EnoughUpdates(plan.min_trained, case.schedule().liars, has_faint_updates=case.halved))
    if case.only_pauses:
        checks.append(NoRoundLost(plan))
    if plan.is_group(plan.rounds):
        checks += [AgreementProven(), DoneWithLastAverage(case.rounds)]
    if plan.has_last_sum:
        checks.append(OneResult())
    if case.masked:  # Only the terms up to 0.6.0 allow settling after a failed last sum.
        checks.append(StaysMasked(plan, may_fall_back=is_up_to(case.release, "0.6.0")))
    return checks


def _check_of_averages(case: Case, plan: GroupPlan, promise: Promise) -> AveragesComputed:
    """Return the invariant that each average that a peer adopts is what the uploads of its round give."""
    # On an overlay without a join, gossip follows the training, and its averages are not checked here.
    checked_rounds = math.inf if plan.is_group(plan.rounds) else case.rounds
    first_median_round = plan.closing_round  # The rounds after training take medians in place of means.
    deviation = case.noise * case.clip_norm / math.sqrt(plan.min_survivors - plan.colluders) if case.noise else 0.0
    model_encoding = FixedPoint(CLIP, 32, deviation)
    change_encoding = FixedPoint(CHANGE_CLIP, 16, deviation)
    # The three classes take the same arguments. They differ in how they expect the groups' averages to be combined.
    arguments = (
        promise.initial, bounds, model_encoding, checked_rounds, change_encoding, promise.radius, first_median_round,
    )  # fmt: skip
    check: AveragesComputed
    if case.median:
        check = MediansComputed(*arguments)
        check.groups = len(plan.groups(Round(0)))
        check.training = case.rounds  # So many rounds, from the first on, take medians.
    elif plan.combines:
        check = MeansComputed(*arguments)
        check.rounds = promise.means  # the rounds that take the mean over all groups
        check.is_masked = case.masked
    else:
        check = AveragesComputed(*arguments)
    return check


def _promise(case: Case, plan: GroupPlan, initial: Vector) -> Promise:
    """Return the settings from which invariants derive how far an average may be from that of the honest peers."""
    return Promise(
        initial,
        members=case.peers,
        rounds=case.rounds,
        clip=CLIP if case.masked else math.inf,
        change_clip=CHANGE_CLIP,
        least_sum=plan.min_survivors,
        least_weight=plan.min_weight / WEIGHT_ONE,
        clip_norm=case.clip_norm,
        has_median=case.median,
        are_measured=case.measured,
        spare_rounds=plan.closing_round - plan.rounds,
        means=frozenset(round for round in range(case.rounds) if plan.takes_mean(Round(round))),
    )
