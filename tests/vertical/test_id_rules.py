"""Ids in different notations: the rules that join them, and the notes if none does."""

import hashlib
from dataclasses import replace

import numpy as np
import pytest
from pydantic import ValidationError

from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.suite import suite
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.vertical.alignment.matching import Size
from p2pfl.vertical.alignment.overlap_notes import small_overlap_advice, unmatched_notes
from p2pfl.vertical.inference.scoring import score
from p2pfl.vertical.rehearsal import sides_of
from p2pfl.vertical.rows.people import People
from p2pfl.vertical.rows.table_ids import damage_in, row_ids, table_ids
from tests.vertical.members import made_up, run, terms_of

PHONES = [f"100{each:08}" for each in np.random.default_rng(0).choice(10**8, 500, replace=False)]
HASHES_OF_ABC = {  # The examples of RFC 1321, FIPS 180 and GB/T 32905.
    "md5": "900150983cd24fb0d6963f7d28e17f72",
    "sha256": "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
    "sm3": "66c7f0f462eeedd9d1f2d46bdc10e4e24167c4875cf2f7a2297da02b8f4ba8e0",
}


def ids(cells, *rules, options=NO_OPTIONS):
    return [each.decode() for each in row_ids({"id": cells}, terms_of(id_rules=rules), options)]


def md5(text):
    return hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()


@pytest.mark.parametrize(("rule", "digest"), HASHES_OF_ABC.items())
def test_a_plain_id_matches_its_hash(rule, digest):
    assert ids([" abc", digest, digest.upper(), f"0x{digest}"], rule) == [digest] * 4


def test_ids_are_hashed_with_their_zeros_and_case_and_no_id_is_not_hashed():
    assert ids(["012X", "", "NULL", md5(""), md5("NULL")], "md5") == [md5("012X"), "", "", "", ""]
    assert ids(["+86 100-1234-5678"], "+86", "md5") == [md5("10012345678")]
    assert "a hash by md5 has 32" in damage_in([HASHES_OF_ABC["sm3"]], terms_of(id_rules="md5"))


def test_a_country_code_goes_in_every_notation_and_nothing_else_does():
    written = ["10012345678", "+8610012345678", "0086 100 1234 5678", "(+86) 100-1234-5678", "8610012345678"]
    assert set(ids(written, "+86")) == {"10012345678"}
    assert ids(["86123456", "+44 20 1234", "0044201234"], "+86") == ["86123456", "+44201234", "+44201234"]
    assert len(set(ids(["0151 234567", "+49 (0)151 234567", "+49151234567"], "+49"))) == 1


def test_dates_match_in_any_notation():
    written = [
        "2024-07-02",
        "2024/7/2",
        "2.7.2024",
        "20240702",
        "45475",
        "2024年7月2日",
        "2 Jul 2024",
        "2024-07-02 00:00:00",
    ]
    assert ids([*written, "0000-00-00"], "date") == ["2024-07-02"] * len(written) + [""]
    assert ids(["202412", "2024-12", "2024-12-31"], "date") == ["2024-12-01", "2024-12-01", "2024-12-31"]
    assert ids(["07/02/2024", "07/30/2024"], "date")[0] == "2024-07-02"
    assert ids(["07/02/2024"], "date", options=ReadOptions(dates="day-first")) == ["2024-02-07"]
    with pytest.raises(InvalidConfig, match="has two readings"):
        ids(["07/02/2024"], "date")
    with pytest.raises(InvalidConfig, match="are no dates"):
        ids(PHONES, "date")


@pytest.mark.parametrize("rules", [["sha1"], ["2:date"], ["md5", "sm3"], ["date", "md5"], ["+86", "+49"], ["86"]])
def test_rules_that_cannot_apply_are_refused(rules):
    with pytest.raises(ValidationError, match="--id-rule"):
        terms_of(id_rules=rules)


def people_with(cells):
    read = table_ids({"id": cells}, terms_of())
    return People([], np.empty(0), np.empty(0), shape=read.shape, forms=read.forms, notes=read.notes)


def notes_of(bank, shop):
    """Return the notes of both members after the greeting."""
    members = {"bank": people_with(bank), "shop": people_with(shop)}
    notes = {}
    for name, side in sides_of(terms_of("count"), members, suite("aes")).items():
        sizes = {other: Size(ids=1, shape=each.shape) for other, each in members.items() if other != name}
        notes[name] = [*members[name].notes, *unmatched_notes(side, members[name], sizes)]
    return notes


def some(change, share, plain=PHONES):
    return [change(each) if place < share * len(plain) else each for place, each in enumerate(plain)]


@pytest.mark.parametrize(
    "change", ["+86{}".format, "86{}".format, "C{}".format, "{}-1".format, md5, lambda text: f"{text[:3]}-{text[3:]}"]
)
def test_a_form_that_only_one_member_has_is_named(change):
    assert all("cannot match" in notes[-1] for notes in notes_of(PHONES, some(change, 0.4)).values())
    rare = notes_of(PHONES, some(change, 0.05))
    assert (rare["bank"], "cannot match" in rare["shop"][-1]) == ([], True)  # Others are not told of a rare form.


def test_two_notations_at_both_members_are_named_too():
    notes = notes_of(some("+86{}".format, 0.4), some("+86{}".format, 0.4, PHONES[::-1]))
    assert all("one person in both forms does not match" in of_member[0] for of_member in notes.values())


def test_ids_that_differ_in_length_by_nature_get_no_note():
    numbers = [str(each) for each in range(1, 3000)]
    mails = [f"{'a' * (each % 12)}{each}@example.org" for each in range(600)]
    with_check_letter = some(lambda text: f"{text[:-1]}X", 0.09)
    for bank, shop in ((numbers, numbers[1500:]), (mails, mails[200:]), (with_check_letter, with_check_letter[::2])):
        assert notes_of(bank, shop) == {"bank": [], "shop": []}


def test_hashes_on_one_side_get_the_advice_of_their_rule():
    hashes = Size(ids=1, shape=people_with(list(map(md5, PHONES))).shape)
    assert small_overlap_advice(people_with(PHONES), {"shop": hashes}).endswith("--id-rule md5")


@pytest.mark.parametrize(("placeholder", "rows"), [("10000000007", 60), ("99999999999", 3), ("0", 3), ("unknown", 3)])
def test_a_placeholder_is_no_person(placeholder, rows):
    read = table_ids({"id": PHONES + [placeholder] * rows}, terms_of())
    assert read.by_row.count(b"") == rows
    assert read.placeholders == {placeholder.encode()}
    assert f"{placeholder!r} stands in {rows} rows" in read.notes[0]


def test_a_person_with_many_rows_is_no_placeholder():
    assert not table_ids({"id": PHONES * 30 + PHONES[:1] * 100}, terms_of()).placeholders
    long_tail = [phone for rank, phone in enumerate(PHONES, 1) for _ in range(1 + 1000 // rank)]
    assert not table_ids({"id": long_tail}, terms_of()).placeholders
    branches = ["1"] * 400 + [str(each) for each in range(2, 102)]
    assert not table_ids({"id": PHONES, "branch": branches}, terms_of(id_parts=2)).placeholders


def test_no_partner_is_asked_about_a_placeholder():
    members = made_up(150, (1, 1))
    members["bank"] = replace(members["bank"], placeholders=frozenset([b"0"]))
    model = run(terms_of(model="regression"), members)["bank"].model
    scores = score(model, np.zeros((1, 1)), [b"0"], {}, look_up=None)
    assert (scores.models, scores.notes) == (["alone"], ["the id is a placeholder"])
