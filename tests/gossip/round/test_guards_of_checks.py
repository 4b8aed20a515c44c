"""What the check of the sums refuses, each guard on its own."""

import math
from dataclasses import replace

import pytest

from p2pfl.core.statements import Challenge, Products, Result
from p2pfl.crypto.masking.checksums import CHECKSUM_BYTES
from p2pfl.gossip.round.check_verdicts import CheckResult
from p2pfl.gossip.round.checks.check import Check
from p2pfl.gossip.round.checks.recount import Recount
from p2pfl.gossip.round.sum_check import is_own_part_missing
from tests.gossip.round.dealt import MEMBERS, OTHER, ROUND, Dealt, changed, signed

CHUNK, AGGREGATOR, DEPUTY = 1, 1, 2
FALSE = b"f" * 32


def holding_result(signer=AGGREGATOR, **terms):
    """Return a session whose member 0 holds a result of the chunk, its check, and that result."""
    dealt = Dealt(**terms)
    result = signed(signer, Result(ROUND, dealt.id, CHUNK, OTHER))
    dealt.hold(result)
    return dealt, Check(dealt.context, dealt.holdings, dealt.secrets[0]), result


def recounting():
    dealt, check, _ = holding_result()
    check.rulings.doubt(CHUNK, AGGREGATOR)
    return dealt, Recount(dealt.context, dealt.holdings, dealt.certificate(), check.rulings)


def challenge(dealt, who, digest=OTHER):
    return signed(who, Challenge(ROUND, dealt.id, (digest,) * 4, bytes(32), 0))


def products(dealt, who):
    return signed(who, Products(ROUND, dealt.id, (), ()))


def test_only_members_that_checked_this_very_result_are_asked_to_compare_it():
    dealt, recount = recounting()
    dealt.hold(challenge(dealt, 0), products(dealt, 0))
    dealt.hold(challenge(dealt, 2, FALSE), products(dealt, 2))
    dealt.hold(challenge(dealt, 3))
    assert recount._recounters(CHUNK, 0) == (0,)


@pytest.mark.parametrize(
    ("linked", "heard_at", "are_gone"),
    [((), 0.0, True), ((3,), 0.0, False), ((), -math.inf, False)],
    ids=["gone", "silent but here", "in a later round"],
)
def test_a_silent_member_does_not_make_others_give_a_result_up_early(linked, heard_at, are_gone):
    dealt, recount = recounting()
    dealt.hold(challenge(dealt, 0), products(dealt, 0))
    dealt.context.linked = set(linked)
    dealt.context.heard_at = {2: 0.0, 3: heard_at}.__getitem__
    assert recount._are_two_gone(CHUNK, 0) == are_gone


def test_a_second_result_casts_doubt_only_on_one_that_is_held_differs_and_is_still_in_its_first_check():
    dealt, check, result = holding_result()
    rival = replace(result.content, digest=FALSE)
    assert check.rivals.contradicts(rival, AGGREGATOR)
    assert not check.rivals.contradicts(result.content, AGGREGATOR)
    assert not check.rivals.contradicts(replace(rival, chunk=2), 2)

    dealt.holdings.results.verdicts[CHUNK] = CheckResult.PASSED
    assert not check.rivals.contradicts(rival, AGGREGATOR)

    dealt.holdings.results.verdicts.clear()
    check._end_run()
    assert not check.rivals.contradicts(rival, AGGREGATOR)


@pytest.mark.parametrize(
    ("first", "second", "stays"),
    [(DEPUTY, AGGREGATOR, True), (AGGREGATOR, AGGREGATOR, False), (DEPUTY, DEPUTY, False), (AGGREGATOR, DEPUTY, False)],
)
def test_an_aggregator_cannot_push_out_its_deputys_result_with_a_late_one(first, second, stays):
    """The rival contradicts its own signer, and by the time it is judged, the result of `first` is the stored one."""
    dealt, check, result = holding_result(second)
    check.rivals.add(changed(result, digest=FALSE))
    dealt.holdings.choice.set_aside(CHUNK)
    dealt.hold(signed(first, result.content))
    check.rivals.advance()
    assert (dealt.context.statements.of(Result, dealt.id).get(CHUNK) == result.content) == stays
    assert dealt.holdings.results.refuted[CHUNK].digest == (FALSE if stays else OTHER)


def test_a_signer_is_blamed_for_its_missing_part_only_by_a_holder_that_told_its_own_product():
    def is_blamed(said):
        return is_own_part_missing(CHUNK, AGGREGATOR, DEPUTY, MEMBERS, said)

    whole = (bytes(CHECKSUM_BYTES),) * 4
    assert is_blamed({DEPUTY: Products(ROUND, OTHER, whole, ())})
    assert not is_blamed({})
    assert not is_blamed({DEPUTY: Products(ROUND, OTHER, (), ())})
    assert not is_blamed({DEPUTY: Products(ROUND, OTHER, whole, whole)})
