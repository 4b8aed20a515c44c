"""Matching with tags from oblivious transfers. A wrong build gives right answers, so these tests read the messages."""

import sys
from dataclasses import dataclass
from functools import cache
from unittest.mock import patch

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig, Malformed, RoundFailed
from p2pfl.core.settings import validate
from p2pfl.crypto.suite import suite
from p2pfl.mpc.runtime.script import Read, Write
from p2pfl.vertical import summary
from p2pfl.vertical.alignment import matching, transfer_matching
from p2pfl.vertical.crypto import cuckoo
from p2pfl.vertical.crypto.tag_table import cells_of
from p2pfl.vertical.crypto.transfer_tags import Coding, Matrix
from p2pfl.vertical.rehearsal import sides_of
from p2pfl.vertical.terms import VerticalTerms
from p2pfl.vertical.verdict import judge_vertical
from tests.vertical.members import NAMES, Run, people_of, play, run, terms_of
from tests.vertical.plain_tags import Plain, number

TERMS = terms_of("match", tags="transfers")
THIRD = cuckoo.third_size(1)
ROWS, NAMES_SENT = slice(1, 4), -1
"""Places among the label holder's messages to a partner, after the greeting. A small table has a block for a third."""
TABLE = -1


def members_of(*sets):
    return {name: people_of(each) for name, each in zip(NAMES, sets, strict=False)}


def scripts_of(members, suite_name="aes", seed=1):
    """Return the scripts after the greeting. The salt is zeros."""
    sides = sides_of(TERMS, members, suite(suite_name), np.random.default_rng(seed).bytes)
    sizes = {name: matching.Size(ids=len(members[name].ids), shape="") for name in sides["bank"].partners}
    holder_ids = members["bank"].ids
    partners = {name: matching.follow(sides[name], members[name].ids, len(holder_ids)) for name in sizes}
    return {"bank": matching.lead(sides["bank"], holder_ids, sizes), **partners}


@dataclass
class Watched:
    """A match, with the secrets that its members had.

    Attributes:
        both_keys: by partner, the label holder's keys of T and of T'.
        chosen_keys: each partner's keys of G, in any order.
    """

    members: dict
    run: Run
    plain: Plain
    both_keys: dict
    chosen_keys: list
    pair_keys: dict

    def rows(self, partner):
        return b"".join(self.run.sent["bank", partner][ROWS])

    def bin_of(self, name, partner):
        """Return the bin whose row u is t ⊕ t' ⊕ C(id), and that t."""
        rows = self.rows(partner)
        filled = []
        for place in (self.plain.bin(name, third) for third in range(3)):
            t, other = (self.plain.row(keys, place) for keys in self.both_keys[partner])
            if number(rows[64 * place : 64 * place + 64]) == t ^ other ^ self.plain.code(name):
                filled.append((place, t))
        (only,) = filled
        return only

    def read(self, partner, name, third):
        """Return what a label holder that had put an id into its bin in this third would read from a partner."""
        place = self.plain.bin(name, third)
        first, second = self.both_keys[partner]
        secret = sum(any(key in keys for keys in self.chosen_keys) << i for i, key in enumerate(second))
        t = self.plain.row(first, place)
        code_in_bin = number(self.rows(partner)[64 * place : 64 * place + 64]) ^ t ^ self.plain.row(second, place)
        row = t ^ ((code_in_bin ^ self.plain.code(name)) & secret)
        return self.plain.read(self.run.sent[partner, "bank"][TABLE], place, name, row)


@cache
def watched(suite_name, seed):
    """Match tables whose sizes and common ids are always the same; the other ids differ with the seed."""
    others = range(1000 * seed, 1000 * seed + 800)
    members = members_of([*range(100), *others[:200]], [*range(100), *others[:100]], [*range(100), *others[100:]])
    keys = {"_offer_transfers": [], "_choose_transfers": []}  # by the function that has made a matrix of them
    pair_keys = {}

    def matrix(ciphers, its_keys):
        keys[sys._getframe(1).f_code.co_name].append(its_keys)
        return Matrix(ciphers, its_keys)

    def answer(side, ids, holder_ids, its_pair_keys, answer=transfer_matching.answer):
        pair_keys[side.name] = its_pair_keys
        return answer(side, ids, holder_ids, its_pair_keys)

    with patch.multiple(transfer_matching, Matrix=matrix, answer=answer):
        played = play(scripts_of(members, suite_name, seed))
    both_keys = {"shop": keys["_offer_transfers"][:2], "telco": keys["_offer_transfers"][2:]}
    chosen_keys = [set(each) for each in keys["_choose_transfers"]]
    return Watched(members, played, Plain(suite_name, bytes(32), THIRD), both_keys, chosen_keys, pair_keys)


@pytest.mark.parametrize(
    ("count", "suite_name"),
    [(2, "sm4"), *(pytest.param(*each, marks=pytest.mark.long) for each in [(3, "gm"), (4, "aes"), (8, "aes")])],
)
def test_both_kinds_of_tag_give_the_same_ids(count, suite_name):
    if suite_name == "gm":
        pytest.importorskip("fastecdsa")
    members = members_of(*([each for each in range(20 + 3 * place) if each != place] for place in range(count)))
    for tags in ("curve", "transfers"):
        outcomes = run(terms_of("match", tags=tags), members, suite_name)
        for member, people in members.items():
            assert [people.ids[at] for at in outcomes[member].common] == people_of(range(count, 20)).ids


@pytest.mark.parametrize("suite_name", ["aes", *(pytest.param(name, marks=pytest.mark.long) for name in ("sm4", "gm"))])
def test_the_messages_are_those_of_the_specification(suite_name):
    if suite_name == "gm":
        pytest.importorskip("fastecdsa")
    match = watched(suite_name, 1)
    common = match.members["bank"].ids[:100]
    bins = set()
    for partner in ("shop", "telco"):
        place, t = match.bin_of(common[0], partner)
        share = match.plain.share(common[0], place // THIRD, match.pair_keys[partner])
        assert match.plain.read(match.run.sent[partner, "bank"][TABLE], place, common[0], t) == share != 0
        assert match.run.sent["bank", partner][NAMES_SENT] == b"".join(sorted(map(match.plain.digest, common)))
        bins.add(place)
    assert len(bins) == 1


def test_an_id_in_several_bins_would_read_different_words_from_a_partner_that_has_it():
    match = watched("aes", 1)
    name = match.members["shop"].ids[-1]
    words = [match.read("shop", name, third) for third in range(3)]
    assert words == [match.plain.share(name, third, match.pair_keys["shop"]) for third in range(3)]
    assert len(set(words)) == 3


def test_each_partner_and_attempt_has_its_own_transfers_and_a_partner_one_random_key_of_each():
    first, second = watched("aes", 1), watched("aes", 2)
    all_keys = [key for match in (first, second) for both in match.both_keys.values() for keys in both for key in keys]
    assert len(set(all_keys)) == 2 * 2 * 2 * 512
    secrets = set()
    for match in (first, second):
        chosen = set.union(*match.chosen_keys)
        for zeros, ones in match.both_keys.values():
            secret = tuple(key in chosen for key in ones)
            assert [key not in chosen for key in zeros] == list(secret)
            assert 200 < sum(secret) < 312
            secrets.add(secret)
    assert len(secrets) == 4


def test_rows_and_tables_look_random_although_most_bins_and_cells_are_unused():
    match = watched("aes", 1)
    shop, telco = (np.frombuffer(match.rows(partner), np.uint8).reshape(-1, 64) for partner in ("shop", "telco"))
    table = np.frombuffer(match.run.sent["shop", "bank"][TABLE], np.uint8).reshape(-1, 8)
    for words in (shop, shop ^ telco, table):
        assert len(np.unique(words.view("<u8"))) == words.size // 8
        assert np.abs(np.unpackbits(words, axis=1).mean(0) - 0.5).max() < 0.02


def test_sizes_follow_from_the_numbers_of_ids_and_the_names_do_not_depend_on_other_ids():
    first, second = watched("aes", 1).run, watched("aes", 2).run
    for partner in ("shop", "telco"):
        assert first.lengths("bank", partner) == second.lengths("bank", partner)
        assert first.lengths(partner, "bank") == second.lengths(partner, "bank")
        # A partner gets points, rows, and the number and digests of the common ids: no tag, and no bin.
        assert first.lengths("bank", partner) == [4 * 65, *[64 * THIRD] * 3, 4, 16 * 100]
        assert first.sent["bank", partner][NAMES_SENT] == second.sent["bank", partner][NAMES_SENT]


def test_a_tag_depends_on_the_id_even_if_a_partners_secret_is_zero():
    coding = Coding(suite("aes"), bytes(32), THIRD)
    tags = coding.tags(np.zeros(2, np.uint32), coding.digests([b"1", b"2"]), np.zeros((2, 8), np.uint64))
    assert (tags[0] != tags[1]).all()


def test_many_blocks_give_the_same_and_few_of_them_wait_at_the_label_holder(monkeypatch):
    monkeypatch.setattr(transfer_matching, "BLOCK", 1024)
    monkeypatch.setattr(transfer_matching, "PIECE", 100)
    monkeypatch.setattr(transfer_matching, "TABLE_PIECE", 5000)
    unread_blocks = [0]
    tags_at_once = []

    def recorded_cells_of(tags, cells):
        tags_at_once.append(len(tags))
        return cells_of(tags, cells)

    monkeypatch.setattr(transfer_matching, "cells_of", recorded_cells_of)

    def counted(steps):
        value = None
        while True:
            try:
                step = steps.send(value)
            except StopIteration as end:
                return end.value
            if isinstance(step, Write) and len(step.data) in (64 * 1024, 64 * (THIRD % 1024)):
                unread_blocks.append(unread_blocks[-1] + 1)
            if step == Read("shop", 1):
                unread_blocks.append(unread_blocks[-1] - 1)
            value = yield step

    scripts = scripts_of(members_of(range(3000), range(1000, 6000)))
    places = play({**scripts, "bank": counted(scripts["bank"])})
    assert (places["bank"].tolist(), places["shop"].tolist()) == (list(range(1000, 3000)), list(range(2000)))
    assert max(unread_blocks) == transfer_matching.BLOCKS_AHEAD
    assert max(tags_at_once) == 100  # Both sides have worked in pieces.


def test_each_id_gets_one_of_its_own_bins():
    ids, random = 50_000, np.random.default_rng(0)
    third = cuckoo.third_size(ids)
    choices = random.integers(third, size=(3, ids)) + third * np.arange(3)[:, None]
    occupants = cuckoo.placement(choices, 3 * third, random)
    bins = np.flatnonzero(occupants != cuckoo.EMPTY)
    assert sorted(occupants[bins]) == list(range(ids))
    assert (choices[bins // third, occupants[bins]] == bins).all()


def test_a_table_that_is_too_small_ends_the_job(monkeypatch):
    monkeypatch.setattr(cuckoo, "third_size", lambda _: 128)
    with pytest.raises(RoundFailed, match="found no places"):
        run(TERMS, members_of(range(385), range(10)))


@pytest.mark.parametrize(("sender", "size"), [("bank", 4 * 65), ("shop", 512 * 65)])
def test_the_points_of_the_transfers_are_checked(sender, size):
    def change(name, sent):
        return b"\x04" * size if (name, len(sent)) == (sender, size) else sent

    with pytest.raises(Malformed, match="not on the curve"):
        run(TERMS, members_of(range(5), range(5)), change=change)


def test_names_that_begin_alike_are_told_apart_and_none_counts_twice():
    own = np.array([[7, 3], [9, 1], [7, 1], [7, 2], [5, 0]], np.uint64).view("V16")[:, 0]
    assert matching._places_of(own[[3, 1, 2]], own).tolist() == [1, 2, 3]
    for wrong in ([[7, 4]], [[9, 2]], [[6, 0]], [[7, 1], [7, 1]]):
        with pytest.raises(Malformed, match="none of ours"):
            matching._places_of(np.array(wrong, np.uint64).view("V16")[:, 0], own)


def test_transfers_never_serve_a_count():
    with pytest.raises(InvalidConfig, match="which ids are counted"):
        validate(VerticalTerms, {"action": "count", "holder": "bank", "most_ids": 9, "tags": "transfers"}, "the job")


def test_an_approver_is_told_what_a_cheater_gains():
    assert "If bank cheats, it can test ANY NUMBER OF GUESSED IDS" in summary.lines(TERMS, 2)[2]
    assert [each.setting for each in judge_vertical(TERMS).weaker] == ["vertical.tags"]
    assert "cheats" not in summary.lines(terms_of("match"), 2)[2]
    assert not judge_vertical(terms_of("match")).weaker
