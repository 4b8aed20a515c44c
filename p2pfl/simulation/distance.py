"""A check of the simulator: no peer adopts an average that is farther from the honest members than the charter allows.

The simulator shows `NearHonestMean` every step of every honest peer. The check notes what each peer contributes to a
sum, and verifies each average that a peer adopts against four bounds. `promise.py` has their formulas.

1. The average is not too far from the peer's previous one (`_verify_step`).
2. Each of its values is in the range that the honest contributions allow (`_verify_range`).
3. If members prove the lengths of their updates, the step is shorter still (`_verify_norm_check`).
4. The average is not too far from the initial model (`_verify_radius`).

A *session* is one sum of a group. Its *survivors* are the members whose updates are in that sum. A peer's *base* is the
last average that it adopted, and its *place* is its index in the network.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Emit, Persist, Started, Vector
from p2pfl.core.trace import RoundEnded
from p2pfl.core.upload_log import Checkpoint, Uploading
from p2pfl.core.wire import MAX_WEIGHT
from p2pfl.simulation.invariants import Check, InvariantViolated, PeerView, Step
from p2pfl.simulation.promise import MAX_STEP_IN_NORMS, ROUNDING, Promise, Range, Upload

BEFORE_FIRST_ROUND = -1
"""Stands for the round of the last average, while a peer still has the initial model."""


class _Bases(NamedTuple):
    """The last average that a peer has adopted, and the one before, float32 [parameters] each."""

    last: Vector
    before: Vector


class NearHonestMean(Check):
    """No adopted average is farther from the mean of the honest members in it than the charter promises.

    Args:
        promise: what the charter says.
    """

    def __init__(self, promise: Promise) -> None:
        self._promise = promise
        self._uploads: dict[tuple[bytes, str], Upload] = {}
        """By session and member's name, what each honest member contributed."""
        self._range_of_round: dict[int, Range] = {}
        """By round, the smallest and the largest values that honest members contributed, in all groups."""
        self._bases: dict[int, _Bases] = {}
        """By place."""
        self._round_of_base: dict[int, int] = {}
        """By place, the round of the last whole average that a peer adopted."""
        self._just_restarted: set[int] = set()
        """The places of the peers that have written no checkpoint since their restart."""
        self._last_in_sum: dict[int, int] = {}
        """By place, the last round whose average has the peer's own update."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        peer = step.peer
        if isinstance(step.input, Started):
            self._note_start(peer)
        for effect in step.effects:
            if isinstance(effect, Persist) and isinstance(effect.record, Uploading):
                self._note_upload(peer, effect.record)
            elif isinstance(effect, Persist) and isinstance(effect.record, Checkpoint):
                before = self._bases[peer.place].last if peer.place in self._bases else self._promise.initial
                self._bases[peer.place] = _Bases(effect.record.base, before)
                self._verify_step(peer, effect.record, before)
            elif isinstance(effect, Emit) and isinstance(effect.event, RoundEnded):
                self._verify_average(peer, effect.event)

    def disk_lost(self, peer: PeerView) -> None:
        """See `Check`."""
        self._bases.pop(peer.place, None)
        self._round_of_base.pop(peer.place, None)
        self._just_restarted.discard(peer.place)

    def _note_start(self, peer: PeerView) -> None:
        if peer.place in self._round_of_base:
            self._just_restarted.add(peer.place)
        else:
            self._round_of_base[peer.place] = BEFORE_FIRST_ROUND

    def _note_upload(self, peer: PeerView, record: Uploading) -> None:
        """Note the model that a peer contributes, clipped as the sum will clip it."""
        vector = peer.contribution()
        base = peer.changed_from()  # None if `vector` is a whole model, and not a change
        weight = peer.weight() / MAX_WEIGHT
        if vector is None or not np.isfinite(vector).all():  # With noise, it holds encoded words and not values.
            return
        largest = self._promise.largest_value(record.round, weight, is_change=base is not None)
        model = np.clip(vector.astype(np.float64), -largest, largest) + (0.0 if base is None else base)
        self._uploads[record.session, peer.name] = Upload(weight, model, base)
        low, high = self._range_of_round.get(record.round, Range(model, model))
        self._range_of_round[record.round] = Range(np.minimum(low, model), np.maximum(high, model))

    def _verify_step(self, peer: PeerView, checkpoint: Checkpoint, before: Vector) -> None:
        """Check the distance between the base in a checkpoint and the peer's base before it."""
        promise = self._promise
        round_before = self._round_of_base.get(peer.place, BEFORE_FIRST_ROUND)
        self._round_of_base[peer.place] = checkpoint.released
        if peer.place in self._just_restarted:  # The crash may have lost the checkpoint from which `before` is.
            self._just_restarted.remove(peer.place)
            return
        if not promise.clip_norm or checkpoint.round > promise.rounds:
            return
        ended_round = checkpoint.round - 1  # A checkpoint names the round that follows it.
        step = _distance(checkpoint.base, before)
        rounds_since_base = ended_round - round_before
        longest_step = 1.01 * MAX_STEP_IN_NORMS * promise.clip_norm * rounds_since_base  # 1 % for rounding
        if step > longest_step:
            raise InvariantViolated(f"{peer.name} adopts in round {ended_round} a step of {step:g}")

    def _verify_average(self, peer: PeerView, ended: RoundEnded) -> None:
        """Check the average with which a round has ended, if the peer adopted one that has an honest survivor."""
        if ended.outcome not in ("full", "partial", "late") or peer.place not in self._bases:
            return
        session = bytes.fromhex(ended.evidence)
        survivors = set(ended.heard)  # `heard` names all survivors other than the peer itself.
        if self._is_survivor(peer, ended, session):
            survivors.add(peer.name)
        honest = [self._uploads[session, name] for name in survivors if (session, name) in self._uploads]
        if not honest:
            return
        self._verify_range(peer, ended, honest, len(survivors))
        self._verify_norm_check(peer, ended, len(honest), len(survivors))
        self._verify_radius(peer, ended)

    def _is_survivor(self, peer: PeerView, ended: RoundEnded, session: bytes) -> bool:
        """Return whether a peer's own update is in the average: "full" means that it is, and "late" that it is not."""
        if ended.outcome != "partial":
            return ended.outcome == "full"
        # "partial" leaves it open. The total weight is that of the others, either with this peer's or without it. The
        # threshold lies halfway between the two, so that rounding cannot decide.
        others_weight = sum(self._weight_of(session, name) for name in ended.heard)
        return ended.weight > others_weight + self._weight_of(session, peer.name) / 2

    def _weight_of(self, session: bytes, name: str) -> float:
        upload = self._uploads.get((session, name))
        return 1.0 if upload is None else upload.weight

    def _verify_range(self, peer: PeerView, ended: RoundEnded, honest: Sequence[Upload], survivors: int) -> None:
        """Check that each new value of the average is where the honest survivors' uploads allow it to be."""
        promise = self._promise
        average, before = self._bases[peer.place]
        low, high = promise.range_of_average(ended, honest, survivors, self._range_of_round)
        if promise.clip_norm and self._may_be_pulled_back(honest, before, ended):
            low = np.minimum.reduce([low, before - ROUNDING, promise.initial - ROUNDING])
            high = np.maximum.reduce([high, before + ROUNDING, promise.initial + ROUNDING])
        is_new = average != before  # Where a part of the sum was lost, the old values stay.
        is_outside = is_new & ((average < low) | (average > high))
        if is_outside.any():
            first = int(np.flatnonzero(is_outside)[0])
            raise InvariantViolated(
                f"{peer.name} adopts in round {ended.round} {average[first]:g} as value {first}; with these honest "
                f"members it may be {low[first]:g} to {high[first]:g}"
            )

    def _may_be_pulled_back(self, honest: Sequence[Upload], before: Vector, ended: RoundEnded) -> bool:
        """Return whether the peer may have moved the average toward its previous base, or toward the initial model.

        It does so to keep bounds 1 and 4. After an earlier lie, even an honest member's model can be beyond these.
        """
        promise = self._promise
        return any(
            np.linalg.norm(upload.model - before) > MAX_STEP_IN_NORMS * promise.clip_norm
            or np.linalg.norm(upload.model - promise.initial) > promise.radius(Round(ended.round))
            for upload in honest
        )

    def _verify_norm_check(self, peer: PeerView, ended: RoundEnded, honest: int, survivors: int) -> None:
        """Check the step of a peer that was in this sum and the last one, if members prove their updates' lengths."""
        if ended.outcome != "full":
            return
        was_in_last_sum = self._last_in_sum.get(peer.place) == ended.round - 1
        self._last_in_sum[peer.place] = ended.round
        is_after_training = ended.settling
        if not self._promise.are_measured or is_after_training or not was_in_last_sum:
            return
        average, before = self._bases[peer.place]
        step = _distance(average, before)
        most = self._promise.longest_checked_step(honest, survivors) + ROUNDING * (1 + float(np.abs(before).max()))
        if step > most:
            raise InvariantViolated(
                f"{peer.name} adopts in round {ended.round} an average that is {step:g} away from the last one, "
                f"above {most:g}"
            )

    def _verify_radius(self, peer: PeerView, ended: RoundEnded) -> None:
        distance = _distance(self._bases[peer.place].last, self._promise.initial)
        if distance > self._promise.radius(Round(ended.round)):
            raise InvariantViolated(
                f"{peer.name} adopts in round {ended.round} an average that is {distance:g} away from the initial model"
            )


def _distance(one: Vector, other: Vector) -> float:
    return float(np.linalg.norm(one.astype(np.float64) - other))
