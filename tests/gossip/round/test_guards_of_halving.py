"""What a peer does with a sum of changes, by whether that has 16 bits and whether the peer has its base and ranges."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.errors import OutOfTurn
from p2pfl.crypto.masking.half_words import HalfWords, Ranges, name_of
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE, Metrics
from p2pfl.gossip.round.contribution import Contribution
from p2pfl.gossip.round.deadlines import RttEstimator, Wait
from p2pfl.gossip.round.session import AggregationRound
from tests.gossip.round.dealt import MEMBERS, OTHER, TERMS, Dealt
from tests.pump import FastKeyring

BASE, DIGEST = np.zeros(TERMS.parameters, np.float32), b"d" * 32
RANGES = Ranges(WEIGHT_ONE, (0.5,)).encode()
HALVED, WITH_RESIDUALS = {"halves": HalfWords(len(BASE), ((0, 4),), 8.0)}, {"change_clip": 1.0}
NAME = name_of(DIGEST, RANGES)


def following(encoding, base, *, is_certified=True):
    """Return the round of a peer that follows a sum of changes from the base with this name."""
    dealt = Dealt()
    masks = replace(dealt.masks, **encoding)
    session = AggregationRound(TERMS, FastKeyring(0), RttEstimator(0.25, 1.0), 0.0, masks, base=BASE)
    session.offer_halving(RANGES)
    session._context.base_digest = DIGEST
    session._enroll.enrolled = dealt.enrolled = replace(dealt.enrolled, masks=masks, base=base)
    stages = session._open()
    if is_certified:
        stages.summation.advance(dealt.certificate(MEMBERS[1:]), None, has_begun=False)
    return session


def test_ranges_have_no_name_until_their_base_is_hashed():
    context = following(HALVED, NAME)._context
    assert context.base_name == NAME
    context.base_digest = None
    assert context.base_name is None


@pytest.mark.parametrize(
    ("base", "is_certified", "lacks"), [(OTHER, True, True), (NAME, True, False), (OTHER, False, False)]
)
def test_a_peer_catches_up_only_for_a_certified_sum_that_it_cannot_read(base, is_certified, lacks):
    assert following(HALVED, base, is_certified=is_certified).lacks_ranges == lacks


@pytest.mark.parametrize(("encoding", "waits"), [(HALVED, True), (WITH_RESIDUALS, False)])
def test_a_peer_with_another_base_awaits_only_a_halved_sum_and_not_for_ever(encoding, waits):
    summation = following(encoding, OTHER)._stages.summation
    assert summation.may_bring_more() == waits
    summation.context.deadlines.set_for_transfer(Wait.RESULTS, 1.0, 1.0)
    summation.context.deadlines.move_to(1000.0)
    assert not summation.may_bring_more()


@pytest.mark.parametrize(("encoding", "base", "takes_changes"), [(HALVED, NAME, False), (WITH_RESIDUALS, DIGEST, True)])
def test_no_distance_is_measured_between_a_model_and_a_change(encoding, base, takes_changes):
    reduce = following(encoding, base)._reduce
    for is_change in (False, True):
        assert reduce._is_comparable(Contribution(BASE, WEIGHT_ONE, is_change, False)) == (is_change == takes_changes)


@pytest.mark.parametrize("missing", ["halves", "base"])
def test_ranges_without_their_encoding_or_base_are_refused(missing):
    upload = following(HALVED, NAME)._upload
    upload.take(BASE, Metrics())
    setattr(upload.context, missing, None)
    with pytest.raises(OutOfTurn, match="no sum in 16 bits"):
        upload.test_ranges()
