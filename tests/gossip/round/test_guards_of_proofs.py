"""No proof frames an honest member, and none releases an average that the members did not certify."""

from dataclasses import replace

import pytest

from p2pfl.core.errors import Malformed
from p2pfl.core.ids import Round
from p2pfl.core.statements import Adopted, FalseSum, Projection, Ready, Result, Vote
from p2pfl.crypto.masking.sum_header import Metrics
from p2pfl.gossip.round.blame.accusations import convict
from p2pfl.gossip.round.blame.conviction import Lie
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.release import NO_RESULTS, results_digest
from p2pfl.gossip.round.release_proof import proof_of, verified_release
from tests.gossip.round.dealt import MEMBERS, OTHER, OUTSIDER, ROUND, TERMS, Dealt, changed, signed
from tests.pump import FastKeyring

ACCUSED, LIAR = 1, 2


@pytest.fixture
def dealt():
    return Dealt()


def verdict(dealt, proof):
    found = convict([dealt.terms], FastKeyring(0), dealt.masks, list(proof))
    return found.who, found.lie


def refused(dealt, proof, words):
    with pytest.raises(Malformed, match=words):
        verdict(dealt, proof)


def complaint(dealt, by=LIAR, **parts):
    """Return a complaint about a right deal, with some parts replaced."""
    deal = dealt.deals[ACCUSED]
    usual = {"enrollment": dealt.enrollment, "dealer": dealt.adverts[ACCUSED], "complainer": dealt.adverts[by]}
    return [*(usual | {"deal": deal, "said": signed(by, dealt.secrets[by].complain(deal.digest()))} | parts).values()]


@pytest.mark.parametrize("keys", [{}, {"mask_key": OTHER}, {"wrap_key": OTHER}])
def test_a_complaint_about_a_right_deal_convicts_who_complains(dealt, keys):
    said = changed(complaint(dealt)[-1], **keys)
    assert verdict(dealt, complaint(dealt, said=said)) == (LIAR, Lie.COMPLAINT)


def test_a_complaint_that_is_put_together_from_other_statements_convicts_nobody(dealt):
    said = complaint(dealt)[-1]
    refused(dealt, complaint(dealt, dealer=dealt.adverts[3]), "adverts of other members")
    refused(dealt, complaint(dealt, by=ACCUSED), "adverts of other members")
    refused(dealt, complaint(dealt, dealer=changed(dealt.adverts[ACCUSED], attempt=1)), "does not name")
    refused(dealt, complaint(dealt, said=changed(said, session=OTHER)), "another session")
    refused(dealt, complaint(dealt, said=changed(said, deal=OTHER)), "another deal")


@pytest.mark.parametrize(("members", "adverts"), [((0, 1, 2, OUTSIDER), 4), (MEMBERS, 3), ((1, 2), 2)])
def test_a_proof_about_an_impossible_session_convicts_nobody(dealt, members, adverts):
    enrollment = changed(dealt.enrollment, members=members, adverts=dealt.enrollment.content.adverts[:adverts])
    refused(dealt, complaint(dealt, enrollment=enrollment), "without the session")


def test_a_complaint_in_a_round_without_masks_convicts_nobody(dealt):
    proof, dealt.masks = complaint(dealt), None
    refused(dealt, proof, "without the session")


def opened(dealt, headers=None, **opening):
    """Return the proof that opens the headers of the accused."""
    dealt.certify(MEMBERS)
    secrets = dealt.secrets[ACCUSED]
    shown = signed(LIAR, replace(secrets.open_headers(), seed=secrets.reveal().seed, **opening))
    return [dealt.enrollment, dealt.adverts[ACCUSED], dealt.deals[ACCUSED], headers or dealt.headers(ACCUSED), shown]


def test_right_headers_convict_nobody_however_they_are_opened(dealt):
    keys = opened(dealt)[-1].content.header_keys
    refused(dealt, opened(dealt), "headers are right")
    refused(dealt, opened(dealt, dealt.headers(LIAR)), "other members than the accused")
    refused(dealt, opened(dealt, header_keys=(OTHER, *keys[1:])), "does not open all masks")
    refused(dealt, opened(dealt, header_keys=keys[:3]), "does not open all masks")


def test_too_few_headers_convict_their_signer(dealt):
    headers = dealt.headers(ACCUSED)
    assert verdict(dealt, opened(dealt, changed(headers, headers=headers.content.headers[:3]))) == (ACCUSED, Lie.HEADER)


def test_right_shares_convict_nobody_and_a_deal_with_too_few_its_dealer(dealt):
    dealt.certify(MEMBERS)
    returned = [signed(who, dealt.secrets[who].give_back([ACCUSED])) for who in (0, 2, 3)]
    enrollment, advert, deal = dealt.enrollment, dealt.adverts[ACCUSED], dealt.deals[ACCUSED]
    refused(dealt, [enrollment, advert, deal, *returned], "give the right secret")
    refused(dealt, [enrollment, advert, deal, *returned[:2]], "too few shares")
    refused(dealt, [enrollment, dealt.adverts[LIAR], deal, *returned], "advert of another member")
    refused(dealt, [enrollment, advert, deal, *returned, returned[0]], "shares twice")
    short = changed(deal, of_key=deal.content.of_key[:3])
    assert verdict(dealt, [enrollment, advert, short, *returned]) == (ACCUSED, Lie.DEAL)


def test_headers_that_differ_between_chunks_convict_their_signer(dealt):
    usual = dealt.headers(ACCUSED)
    other = dealt.headers(ACCUSED, Metrics(0.5, 2)).content.headers
    mixed = changed(usual, headers=(*usual.content.headers[:2], *other[2:]))
    assert verdict(dealt, opened(dealt, mixed)) == (ACCUSED, Lie.HEADER)


def test_statements_of_two_members_kinds_or_sessions_contradict_nothing(dealt):
    vote = signed(ACCUSED, Vote(ROUND, dealt.id, MEMBERS))
    other = changed(vote, survivors=(0, 1, 2))
    assert verdict(dealt, [vote, other]) == (ACCUSED, Lie.TWICE)
    for harmless in (signed(LIAR, other.content), changed(other, session=OTHER), dealt.deals[ACCUSED]):
        refused(dealt, [vote, harmless], "do not contradict")


def test_two_copies_of_one_statement_convict_nobody(dealt):
    refused(dealt, [dealt.deals[ACCUSED]] * 2, "same statement twice")


@pytest.mark.parametrize(("max_update", "word"), [(0.0, b"\0\0\0\x40"), (1.0, bytes(4))])
def test_a_projection_within_the_limit_or_without_one_convicts_nobody(max_update, word):
    dealt = Dealt(max_update=max_update)
    projection = signed(ACCUSED, Projection(ROUND, dealt.id, (word * 32,) * 4))
    refused(dealt, [projection, dealt.enrollment], "short enough")


def test_a_sum_convicts_only_if_the_witnesses_could_compare_it(dealt):
    def proof(signer=ACCUSED, round=ROUND, summands=OTHER):
        result = signed(signer, Result(round, dealt.id, 1, OTHER, summands))
        return [result, *(signed(who, FalseSum(round, dealt.id, result.digest())) for who in (2, 3))]

    assert verdict(dealt, proof()) == (ACCUSED, Lie.SUM)
    for wrong in (proof(signer=OUTSIDER), proof(round=Round(1)), proof(summands=b"")):
        refused(dealt, wrong, "too few members of its group")


# Averages


def release(dealt, enrollment=None):
    """Return the proof of an average: its enrollment, three votes, the results, and two members that adopted them."""
    enrollment = enrollment or dealt.enrollment
    session, members = Enrolled.of(dealt.terms, dealt.masks, enrollment.content).id, enrollment.content.members
    return [
        enrollment,
        *(signed(who, Vote(ROUND, session, members)) for who in members[:3]),
        *(signed(who, Result(ROUND, session, who, OTHER)) for who in members),
        *(signed(who, Adopted(ROUND, session, results_digest([OTHER] * len(members)), 0)) for who in members[:2]),
    ]


def test_an_average_needs_the_statements_of_its_own_session_and_members(dealt):
    proof = release(dealt)
    assert verified_release([TERMS], FastKeyring(0), proof, dealt.masks).survivors == MEMBERS
    for wrong, words in (
        (proof[1:], "without its enrollment"),
        (release(dealt, changed(dealt.enrollment, round=Round(1))), "not a group of its round"),
        (release(dealt, changed(dealt.enrollment, members=(0, 1), adverts=(OTHER,) * 2)), "not a group of its round"),
        ([*proof[:4], *proof[5:]], "not certified"),
        ([*proof, signed(3, Ready(ROUND, dealt.id))], "does not belong"),
        ([*proof[:-1], changed(proof[-1], session=OTHER)], "does not belong"),
        ([*proof[:-1], signed(OUTSIDER, proof[-1].content)], "does not belong"),
        (proof[:-1], "too few members have adopted"),
    ):
        with pytest.raises(Malformed, match=words):
            verified_release([TERMS], FastKeyring(0), wrong, dealt.masks)


def test_a_vote_for_other_survivors_does_not_spoil_the_proof_of_an_average(dealt):
    enrollment, vote, *rest = release(dealt)
    dealt.hold(enrollment, changed(vote, survivors=(0, 1, 2)), signed(3, vote.content), *rest)
    proof = proof_of(dealt.certificate(), dealt.context.statements)
    assert verified_release([TERMS], FastKeyring(0), proof, dealt.masks).survivors == MEMBERS


def test_a_base_needs_equal_statements_of_enough_members_after_training():
    after = replace(TERMS, after_training=True)
    proof = [signed(who, Adopted(ROUND, OTHER, NO_RESULTS, 0)) for who in (0, 1, 2)]
    assert verified_release([after], FastKeyring(0), proof).session == OTHER
    for terms, wrong, words in (
        (TERMS, proof, "too few"),
        (after, [*proof[:2], proof[1]], "too few"),
        (after, [*proof[:2], signed(OUTSIDER, proof[0].content)], "too few"),
        (after, [*proof[:2], changed(proof[2], session=bytes(32))], "does not belong"),
        (after, [changed(each, round=Round(1)) for each in proof], "does not belong"),
    ):
        with pytest.raises(Malformed, match=words):
            verified_release([terms], FastKeyring(0), wrong)
