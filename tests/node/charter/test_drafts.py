"""What one member can do to the others with drafts of the next charter, and how several drafts live side by side."""

import os
from contextlib import suppress

import pytest

from p2pfl.commands.membership.agreeing import join_draft
from p2pfl.commands.membership.inviting import _invitation
from p2pfl.commands.membership.proposing_changes import close_change
from p2pfl.core.charter import ConsortiumCharter
from p2pfl.core.errors import InvalidConfig, Unreachable
from p2pfl.crypto.charter.guest_keys import guest_key
from p2pfl.crypto.charter.succession import sign_response
from p2pfl.node.charter.change import draft_change
from p2pfl.node.charter.change_exchange import CHANGES
from p2pfl.node.charter.draft_server import next_question
from p2pfl.node.charter.draft_store import DraftStore
from p2pfl.node.charter.drafts import DRAFTS_PER_MEMBER, Drafts
from p2pfl.node.charter.membership import join_charter
from p2pfl.node.charter.messages import ChangeCopy, ChangeList, ChangeRequest, ChangesRequest, OfferReply
from p2pfl.node.charter.protocol import PROTOCOL, fetch_draft, offer_draft, send
from p2pfl.node.charter.signing import sign_draft
from p2pfl.node.disk.charter_file import load_any_charter, render_charter, save_charter
from p2pfl.node.disk.home import change_settings, open_home
from p2pfl.node.disk.next_charter import upcoming
from p2pfl.node.disk.port_lock import peers_turn
from p2pfl.node.network.budget import Allowance
from p2pfl.node.switch import begin_charter
from tests.commands.running import run
from tests.node.charter.versions import new_home, signed_by
from tests.node.charter.wires import in_memory
from tests.node.homes import keep_change, propose


def following(homes, signers, version=2):
    """Return a complete next version of these signers alone."""
    present = load_any_charter(homes[0].charter_path)
    return signed_by(ConsortiumCharter(name=present.name, version=version, continues=present.hash().hex()), signers)


@pytest.fixture
def homes(tmp_path):
    made = [new_home(tmp_path, name) for name in "abcd"]
    save_charter(tmp_path / "charter.toml", signed_by(ConsortiumCharter(name="meadow"), made))
    return made


def states(home):
    return {change.proposers: change.state for change in Drafts(home).all()}


def sign(home, proposer):
    change = next(change for change in Drafts(home).all() if proposer in change.proposers)
    sign_draft(home, change.store.path, change.charter)


def close(home, proposer, verb, reason=""):
    with peers_turn(home, print):
        close_change(home, next(each for each in Drafts(home).all() if proposer in each.proposers), verb, reason)


@pytest.mark.parametrize("names", ["xy", "ab", "abc"], ids=["new names", "two names", "all names"])
def test_a_version_of_one_members_own_keys_stops_nobody(homes, tmp_path, names):
    *honest, liar = homes
    false = following(homes, [liar, *(new_home(tmp_path / "false", name) for name in names)])
    answers = {
        ChangesRequest: ChangeList(((bytes(32), bytes(32)),)),
        ChangeRequest: ChangeCopy(render_charter(false), kept=("d",), stances=()),
        ChangeCopy: OfferReply(""),
    }

    async def serve(stream):
        while question := await next_question(stream, Allowance(), *answers):
            await send(stream, answers[type(question)])

    async def main(network):
        roster = false.roster() + Drafts(liar).present.roster()
        network.wire(liar.identity().peer_id, roster).set_stream_handler(CHANGES, serve)
        await network.watch(*honest)
        await network.look()
        return network

    network = in_memory(main)
    assert not network.stopped
    assert any("without the key of a" in line for line in network.notes)
    # Release 0.1 noted every draft that it was sent as the next charter.
    noted = change_settings(honest[0], {"next": "charter-2/charter.toml"})
    assert [begin_charter(home, print).config.charter for home in (noted, *honest[1:])] == ["../charter.toml"] * 3


@pytest.mark.parametrize(("signers", "leaves", "ends"), [(3, False, True), (2, False, False), (2, True, True)])
def test_a_member_ends_by_its_own_wish_or_that_of_a_majority(homes, signers, leaves, ends):
    last, draft = homes[3], draft_change(homes[3], without="cd"[signers - 2 :])
    if leaves:
        propose(last, without="cd")
    keep_change(last, signed_by(draft, homes[:signers]))
    if ends:
        with pytest.raises(InvalidConfig, match="d has left meadow"):
            begin_charter(open_home(last.path), print)
    else:
        assert begin_charter(open_home(last.path), print).config.charter == last.config.charter


def test_two_changes_do_not_block_each_other(homes):
    a, b, c, _ = homes
    propose(a, without="d")
    propose(b, without="c")

    async def main(network):
        await network.watch(*homes)
        network.cut.add(frozenset(home.identity().peer_id for home in (a, c)))
        await network.look(3)
        assert states(c) == {("a",): "open", ("b",): "open"}
        for home in (a, b, c):
            sign(home, "a")
        with pytest.raises(InvalidConfig, match="has signed another version 2, and signs only higher ones"):
            sign(b, "b")
        await network.look(3)
        return network

    network = in_memory(main)
    assert {name: watcher.has_next_charter for name, watcher in network.watchers.items()} == dict.fromkeys(
        "abc", True
    ) | {"d": False}
    assert network.stopped == {*"abcd"}
    assert load_any_charter(begin_charter(open_home(b.path), print).charter_path).names() == ("a", "b", "c")


def test_a_peer_follows_the_highest_complete_version_that_it_has_signed(homes):
    a = homes[0]
    second, third = following(homes, homes), following(homes, homes[:3], version=3)
    keep_change(a, second)
    store = keep_change(a, third.model_copy(update={"signatures": {"a": third.signatures["a"]}}))
    a = begin_charter(a, print)
    assert load_any_charter(a.charter_path) == second
    assert states(a) == {(): "lapsed"}
    save_charter(store.path, third)  # a liar had held back its signature, and gave it to others
    assert load_any_charter(begin_charter(a, print).charter_path) == third


@pytest.mark.parametrize(
    ("who", "verb", "state"), [(1, "withdraw", "withdrawn"), (0, "refuse", "refused"), (2, "refuse", "open")]
)
def test_a_withdrawn_or_refused_change_does_not_come_back(homes, capsys, who, verb, state):
    propose(homes[1], without="c")

    async def main(network):
        await network.watch(*homes)
        await network.look()
        close(homes[who], "b", verb, "a mistake\x1b[2J")
        await network.look()

    in_memory(main)
    assert [states(home) for home in (homes[0], homes[1], homes[3])] == [{("b",): state}] * 3
    capsys.readouterr()
    run("status", homes[3].path)
    said = capsys.readouterr().out
    assert ("next: p2pfl sign" in said) == (state == "open")
    assert ("a mistake" in said, "\x1b" in said) == (verb == "refuse", False)


def test_nobody_speaks_for_another_member(homes):
    a, b, _, d = homes
    draft = propose(a, without="d").read()
    change, liar = Drafts(a).open()[0], d.identity()
    forged = [sign_response(liar, name, bytes.fromhex(change.id), "withdraw") for name in "ad"]
    forged.append(sign_response(liar, "b", bytes.fromhex(change.id), "refuse"))
    assert Drafts(b).take(draft, liar.peer_id, change.record.kept, [*change.record.stances, *forged]).state == "open"


def test_a_member_cannot_block_its_own_removal_with_a_false_copy(homes):
    a, b, _, d = homes
    draft = propose(a, without="d").read()
    entry = b.member(draft, salt=bytes(32))
    false = join_charter(draft, entry).model_copy(update={"salts": {"b": bytes(32).hex()}})
    Drafts(b).take(false, d.identity().peer_id)

    async def main(network):
        await network.watch(*homes[:3])
        await network.look()
        for home in homes[:3]:
            sign(home, "a")
        await network.look()
        return network.stopped

    assert in_memory(main) == {*"abc"}


def test_a_member_cannot_void_a_signature_at_one_member_only(homes):
    a, *_, liar = homes
    complete = signed_by(draft_change(a), homes)
    keep_change(a, complete.model_copy(update={"signatures": {"a": complete.signatures["a"]}}))
    moved = complete.member("d").model_copy(update={"addresses": ("/ip4/127.0.0.1/tcp/4002",)})
    with suppress(InvalidConfig):
        Drafts(a).take(join_charter(complete, moved), liar.identity().peer_id)
    assert Drafts(a).take(complete, homes[1].identity().peer_id).state == "in force", "the others go on under it"


def test_a_new_address_after_a_signature_needs_a_new_draft(homes):
    a, b, *_ = homes
    complete = signed_by(draft_change(a), homes)
    keep_change(b, complete.model_copy(update={"signatures": {"a": complete.signatures["a"]}}))
    assert propose(b).read().version == 2
    assert propose(change_settings(b, {"announce": ["/ip4/127.0.0.1/tcp/4002"]})).read().version == 3


def test_one_member_fills_no_disk_and_displaces_no_draft(homes):
    a, b, _, d = homes
    propose(a, without="d")
    draft = draft_change(d)
    for version in range(2, 4 + DRAFTS_PER_MEMBER):
        Drafts(a).take(draft.model_copy(update={"version": version}), d.identity().peer_id)
    assert [change.state for change in Drafts(a).all()] == ["open", *["replaced"] * (DRAFTS_PER_MEMBER - 1), "open"]
    with pytest.raises(InvalidConfig, match="does not continue"):
        Drafts(b).take(draft.model_copy(update={"version": 10**9}), d.identity().peer_id)


def test_a_guest_gets_the_draft_to_which_it_is_invited_and_only_while_that_is_open(homes):
    a, b, *_ = homes
    store = propose(a, invite="e")
    join_draft(a, store)
    guest = guest_key(_invitation(a, store).secret, 0).peer_id
    propose(b, without="d")

    async def main(network):
        await network.watch(a, b)
        await network.look()
        wire, inviter = network.wire(guest), a.identity().peer_id
        stream = await wire.open_stream(inviter, PROTOCOL)
        assert (
            await fetch_draft(stream)
            == await fetch_draft(stream, Drafts(a).present.hash())
            == render_charter(store.read())
        )
        with pytest.raises(InvalidConfig, match="different settings"):
            await offer_draft(stream, render_charter(draft_change(b, without="c")))
        with pytest.raises(Unreachable):
            await wire.open_stream(inviter, CHANGES)
        close(a, "a", "withdraw")
        assert await fetch_draft(stream) == ""
        await network.look(1)
        with pytest.raises(Unreachable):
            await wire.open_stream(inviter, PROTOCOL)

    in_memory(main)


def test_one_of_two_members_can_replace_the_others_key(tmp_path):
    a, b = (new_home(tmp_path, name) for name in "ab")
    save_charter(tmp_path / "charter.toml", signed_by(ConsortiumCharter(name="pair"), [a, b]))
    store = propose(a, invite="b")
    new = new_home(tmp_path / "again", "b")
    save_charter(store.path, signed_by(store.read(), [a, new]))
    assert upcoming(open_home(a.path)).charter_path == store.path


def test_a_freed_name_is_freed_at_all_members_and_stays_so(tmp_path):
    a, b, c, wrong = (*(new_home(tmp_path, name) for name in "abc"), new_home(tmp_path / "wrong", "b"))
    draft = ConsortiumCharter(name="meadow", invited=("a", "b", "c"))
    for home in (a, c, wrong):
        draft = join_charter(draft, home.member(draft))
    ours, theirs = (DraftStore(home.path / "charter.toml", home.config.name) for home in (a, c))
    for store in (ours, theirs):
        save_charter(store.path, draft)
        store.keep(_invitation(a, ours))
    ours.free("b")
    assert ours.take(draft, c.identity().peer_id).awaited() == ("b",)
    with pytest.raises(InvalidConfig, match="has lost its name"):
        ours.take(draft, guest_key(os.urandom(16), 0).peer_id)
    join_draft(b, ours)
    assert theirs.take(ours.read(), a.identity().peer_id).hash() == ours.read().hash()
