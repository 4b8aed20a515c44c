"""A survey's lists go through its table unchanged, and what a malicious member puts there is refused."""

import json
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.core.errors import InvalidConfig, Malformed
from p2pfl.core.inputs import MAX_TEXT
from p2pfl.core.survey import MAX_BYTES, MAX_LISTS, SIZES, SurveyTerms, lists_content, parse_lists
from p2pfl.core.terms.shared import MAX_SHARED_NUMBERS
from p2pfl.crypto.union_table import PIECE_BYTES, WIDTH, Unreadable, cells_for, filled
from p2pfl.node.jobs.survey import entries
from p2pfl.node.jobs.survey.entries import entries_in, lists_in, table_of
from p2pfl.node.jobs.survey.files import read_lists

SALT = bytes(32)
TERMS = SurveyTerms(lists=("classes", "codes"), size=256)


def drawn_value(draw):
    length = draw.choice([0, 3, 8, 20, 21, draw.randint(0, MAX_TEXT) if draw.random() < 0.1 else 5])
    text = "".join(draw.choices('ab 0\0\x01\n"\\é长\U0001f600\u202e', k=length))
    return draw.choice([text, text, draw.randint(-5, 99), str(draw.randint(0, 9)), draw.randrange(-(2**63), 2**63)])


def test_drawn_lists_give_the_exact_union_or_an_error():
    outcomes = []
    for seed in range(20):
        draw = random.Random(seed)  # noqa: S311
        terms = SurveyTerms(lists=tuple(f"list {number}" for number in range(draw.randint(1, 4))), size=256)
        count = draw.choice([0, 3, 40, 150, 300, 900, 2000]) // len(terms.lists)
        pool = {name: [drawn_value(draw) for _ in range(count)] for name in terms.lists}
        sites = [
            {name: [value for value in values if draw.random() < 0.6] for name, values in pool.items()}
            for _ in range(draw.randint(3, 5))
        ]
        union = {name: {value for site in sites for value in site[name]} for name in terms.lists}
        salt = draw.randbytes(32)
        total = sum(table_of(site, terms, salt, draw.randbytes(32)) for site in sites)
        try:
            read = lists_in(total, terms, salt)
        except Unreadable:
            assert entries_in(union) > terms.size, seed
            outcomes.append("overflow")
        else:
            assert lists_content(read) == lists_content(union), seed
            assert sum(map(len, read.values())) == sum(map(len, union.values())), seed
            outcomes.append("exact")
    assert min(outcomes.count("overflow"), outcomes.count("exact")) >= 3


def test_each_value_keeps_its_type_and_its_list():
    own = {"classes": [1, "1", "true"], "codes": [-2, "1"], "not asked for": ["secret"]}
    read = lists_in(table_of(own, TERMS, SALT, SALT), TERMS, SALT)
    assert json.dumps(parse_lists(lists_content(read), "")) == '{"classes": [1, "1", "true"], "codes": [-2, "1"]}'


def test_the_largest_table_and_its_file_fit_their_limits():
    cells = cells_for(SIZES[-1])
    assert cells * WIDTH <= MAX_SHARED_NUMBERS
    names = MAX_LISTS * len(json.dumps("\U0001f600" * MAX_TEXT) + ": [\n  ],\n  ")
    assert names + cells * len(json.dumps("\0" * PIECE_BYTES) + ",\n   ") <= MAX_BYTES


def read(*items):
    return lists_in(filled(items, SALT, cells_for(TERMS.size), SALT), TERMS, SALT)


@pytest.mark.parametrize(
    "item",
    [
        b"",
        b"\0\2tof a third list",
        b"\0\0t\xff",
        b"\0\0t\xed\xa0\x80",
        b"\0\0t" + b"x" * (MAX_TEXT + 1),
        b"\0\0x1",
        b"\0\0n 1",
        b'\0\0n"text"',
        b"\0\0n2.5",
        b"\0\0ntrue",
        b"\0\0n%d" % 2**63,
        b"\0\0nnull",
        b"\0\0n" + b"[" * 3000,
        b"\0\0n" + b"9" * 5000,
    ],
    ids=lambda item: repr(item[:12]),
)
def test_an_entry_that_is_no_value_of_a_list_is_refused(item):
    with pytest.raises(Malformed):
        read(b"\0\0tcat", item)


def test_a_list_beyond_its_limit_is_refused(monkeypatch):
    monkeypatch.setattr(entries, "MAX_CATEGORIES", 1)
    with pytest.raises(Malformed, match="2 values for 'classes'"):
        read(b"\0\0tcat", b"\0\0tdog")


@given(
    st.sampled_from([b"", b"\0\0t", b"\0\1n"]), st.binary(max_size=30) | st.text("0123456789.e-true").map(str.encode)
)
def test_any_entry_gives_an_error_or_a_valid_file(beginning, rest):
    try:
        lists = read(beginning + rest)
    except Malformed:
        return
    assert parse_lists(lists_content(lists), "values.json") == lists


@pytest.mark.parametrize("content", [b"[]", b'{"format": 2, "lists": {}}', b'{"format": 1, "lists": {"a": [[1]]}}'])
def test_another_file_is_refused_in_one_line(content):
    with pytest.raises(InvalidConfig, match=r"^values\.json: has no valid values of a survey \(.*\)$"):
        parse_lists(content, "values.json")


def test_a_file_with_a_byte_order_mark_is_read(tmp_path):
    path = tmp_path / "values.json"
    path.write_text('{"format": 1, "lists": {"classes": ["猫", "dog"]}}', "utf-8-sig")
    assert read_lists(path) == {"classes": ["猫", "dog"]}


def test_the_error_for_a_file_in_utf_16_names_the_encoding(tmp_path):
    path = tmp_path / "values.json"
    path.write_text(lists_content({"classes": ["dog"]}).decode(), "utf-16")
    with pytest.raises(InvalidConfig, match=r"values\.json: is not UTF-8 text; save it as UTF-8, and not as UTF-16"):
        read_lists(path)
