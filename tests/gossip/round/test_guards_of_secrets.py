"""No secret is shown that would unmask a member, and no false deal or reveal is taken."""

from dataclasses import replace

import pytest

from p2pfl.core.errors import OutOfTurn, RemoteError
from p2pfl.core.statements import Reveal
from p2pfl.core.upload_log import Revealing
from p2pfl.crypto.masking.envelope import seal
from p2pfl.gossip.round.stages.unmask import Unmask
from tests.gossip.round.dealt import MEMBERS, OTHER, OUTSIDER, TERMS, Dealt

WITHOUT_3 = (0, 1, 2)


@pytest.mark.parametrize(("voted", "reveals"), [(MEMBERS, True), (None, True), (WITHOUT_3, False)])
def test_a_member_that_voted_for_other_survivors_reveals_nothing(voted, reveals):
    dealt = Dealt()
    sent = Unmask(dealt.context, dealt.certificate(), dealt.secrets[0]).advance(voted)
    assert [type(each.message.statement.content) for each in sent] == [Reveal] * 3 * reveals


def test_the_record_of_a_reveal_is_asked_for_once_and_no_secret_leaves_before_it_is_stored():
    dealt = Dealt(logs_reveal=True)
    unmask = Unmask(dealt.context, dealt.certificate(), dealt.secrets[0])
    assert [each.record for each in unmask.advance(MEMBERS)] == [Revealing(TERMS.round)]
    assert not unmask.advance(MEMBERS)
    dealt.context.is_reveal_stored = True
    assert [type(each.message.statement.content) for each in unmask.advance(MEMBERS)] == [Reveal] * 3


def test_nothing_is_masked_with_keys_that_a_complaint_has_shown():
    dealt = Dealt()
    dealt.secrets[0].complain(dealt.deals[1].digest())
    with pytest.raises(OutOfTurn, match="keys that everybody knows"):
        dealt.masked(0)


def test_of_a_dropped_member_only_the_share_of_its_key_is_returned():
    dealt = Dealt()
    dealt.certify(WITHOUT_3)
    returned = dealt.secrets[0].give_back([2, 3, OUTSIDER])
    assert returned == dealt.secrets[0].give_back([2])
    assert returned.owners == (2, 3)


def test_a_dropped_member_keeps_the_seed_of_its_own_mask():
    dealt = Dealt()
    dealt.certify(WITHOUT_3)
    assert (dealt.secrets[3].reveal().seed, dealt.secrets[3].reveal().pairs) == (b"", ())


@pytest.mark.parametrize("false", [{"seed": OTHER}, {"seed": b"short"}, {"pairs": ()}, {"pairs": (OTHER,)}])
def test_a_false_reveal_counts_as_silence(false):
    dealt = Dealt()
    dealt.certify(WITHOUT_3)
    reveals = {who: dealt.secrets[who].reveal() for who in WITHOUT_3}
    assert dealt.secrets[0].recovery.silent(reveals) == []
    assert dealt.secrets[0].recovery.silent(reveals | {1: replace(reveals[1], **false)}) == [1]


def test_masks_stay_on_while_shares_of_a_dropped_member_s_key_are_missing():
    dealt = Dealt()
    dealt.certify(WITHOUT_3)
    reveals = {who: dealt.secrets[who].reveal() for who in (0, 1)}
    returned = {who: dealt.secrets[who].give_back([2]) for who in (1, 2)}
    assert dealt.secrets[0].recovery.leftover(reveals, returned) is not None
    only_seed = replace(returned[2], owners=(2,), shares=returned[2].shares[:1])
    assert dealt.secrets[0].recovery.leftover(reveals, returned | {2: only_seed}) is None


@pytest.mark.parametrize("part", ["of_seed", "of_key", "pairs", "sealed"])
def test_a_deal_for_fewer_members_is_refused(part):
    dealt = Dealt()
    deal = dealt.deals[1].content
    with pytest.raises(RemoteError, match="another number of members"):
        dealt.secrets[0].accept(1, replace(deal, **{part: getattr(deal, part)[:3]}))


@pytest.mark.parametrize(
    ("part", "words"), [("of_seed", "commitment"), ("of_key", "commitment"), ("pairs", "pair key")]
)
def test_a_deal_with_a_false_commitment_is_refused(part, words):
    dealt = Dealt()
    deal = dealt.deals[1].content
    with pytest.raises(RemoteError, match=words):
        dealt.secrets[0].accept(1, replace(deal, **{part: (OTHER, *getattr(deal, part)[1:])}))


def test_an_envelope_without_two_shares_is_refused():
    dealt = Dealt()
    deal, (receiver, dealer, *_) = dealt.deals[1].content, TERMS.roster
    envelope = seal(dealt.masks.suite, dealt.secrets[1]._wrap_secrets[0], dealt.id, dealer, receiver, b"short")
    with pytest.raises(RemoteError, match="instead of two shares"):
        dealt.secrets[0].accept(1, replace(deal, sealed=(envelope, *deal.sealed[1:])))
