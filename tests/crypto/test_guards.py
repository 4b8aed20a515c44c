"""Refusals of the primitives that no whole round reaches."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.errors import BadSignature, LocalError, RemoteError
from p2pfl.core.ids import PeerId
from p2pfl.crypto.charter.succession import MAX_SKIPPED, continues, is_signed, sign_response
from p2pfl.crypto.keyring import Keyring
from p2pfl.crypto.masking.gaussian import Gaussian
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.ring import Ring
from p2pfl.crypto.masking.shares import split, verify_share
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE, read_header
from p2pfl.crypto.suite import suite
from tests.pump import charter_for, identities


@pytest.mark.parametrize("count", [2, 4])
def test_a_header_that_counts_other_than_the_contributors_is_refused(count):
    assert read_header(np.array([3 * WEIGHT_ONE, 3, 0, 0], "<u4").tobytes(), 3, 4).weight == 3 * WEIGHT_ONE
    with pytest.raises(RemoteError, match="wrong header"):
        read_header(np.array([3 * WEIGHT_ONE, count, 0, 0], "<u4").tobytes(), 3, 4)


@pytest.mark.parametrize("signer", [-1, 3])
def test_a_signer_outside_the_roster_is_refused(signer):
    keyring = Keyring(identities(3)[-1], charter_for(3, 1))
    signature = keyring.sign(b"body")
    keyring.verify(2, b"body", signature)
    with pytest.raises(BadSignature, match="there are 3 members"):
        keyring.verify(signer, b"body", signature)


def test_a_share_of_another_holder_is_refused_even_if_the_dealer_committed_to_it():
    dealt = split(suite("aes"), b"about", bytes(32), 2, 3, np.random.default_rng(1).bytes)
    with pytest.raises(RemoteError, match="does not match"):
        verify_share(suite("aes"), b"about", dealt.shares[1], 1, [dealt.commitments[1]] * 3, PeerId("dealer"))


def test_noise_needs_a_whole_context():
    with pytest.raises(LocalError, match="32 bytes each"):
        Gaussian(suite("aes"), bytes(32), b"", 10.0)


def test_values_without_noise_are_not_masked_where_the_ring_has_noise():
    ring = Ring(32, 4, 8.0)
    with pytest.raises(LocalError, match="words that have the noise"):
        MaskedVector(suite("aes"), replace(ring, noise=0.1), Layout(8, 1, 32), np.zeros(8, np.float32), WEIGHT_ONE, ())


def test_a_draft_continues_only_the_charter_that_it_names_with_a_later_version():
    present = charter_for(3, 1)
    draft = present.model_copy(update={"continues": present.hash().hex(), "version": present.version + 1})
    assert continues(draft, present)
    too_late = present.version + MAX_SKIPPED + 1
    for wrong in ({"continues": "0" * 64}, {"name": "other"}, {"version": present.version}, {"version": too_late}):
        assert not continues(draft.model_copy(update=wrong), present)


@pytest.mark.parametrize(("member", "counts"), [("m0", True), ("m1", False), ("stranger", False)])
def test_a_response_counts_only_from_the_member_that_it_names(member, counts):
    response = sign_response(identities(3)[0], member, bytes(32), "refuse")
    assert is_signed(response, bytes(32), charter_for(3, 1)) == counts
