"""Matching and counting: the results, and the first two rows of the table of what each member learns."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.crypto.suite import suite
from p2pfl.vertical.alignment import curve_matching, matching
from p2pfl.vertical.crypto.tag_table import read_table
from p2pfl.vertical.rehearsal import sides_of
from tests.vertical.members import NAMES, made_up, people_of, play, run, terms_of


def members_of(*sets):
    return {name: people_of(each) for name, each in zip(NAMES, sets, strict=False)}


@pytest.mark.parametrize(("count", "name"), [(2, "aes"), (3, "sm4"), (8, "aes"), (3, "gm")])
def test_all_find_the_ids_that_all_have(count, name, monkeypatch):
    if name == "gm":
        pytest.importorskip("fastecdsa")
    monkeypatch.setattr(curve_matching, "BATCH", 2)
    monkeypatch.setattr(
        curve_matching, "pieces", lambda _, ids: [slice(at, min(at + 3, ids)) for at in range(0, ids, 3)]
    )
    members = members_of(*([each for each in range(14) if each != place] for place in range(count)))
    found = run(terms_of("match"), members, name)
    for member, people in members.items():
        assert [people.ids[at] for at in found[member].common] == people_of(range(count, 14)).ids
    assert not any(b"person" in data for each in found.sent.values() for data in each)


def test_a_count_gives_the_label_holder_a_number_and_not_the_people():
    members = members_of(range(60), range(30), range(10, 90))
    found = run(terms_of("count"), members)
    assert [found[name].report.common for name in members] == [20, None, None]
    assert all(found[name].common is None for name in members)

    sides = sides_of(terms_of("count"), members, suite("aes"))
    sizes = {name: matching.Size(ids=len(each.ids), shape="") for name, each in members.items()}
    scripts = {name: matching.follow(sides[name], members[name].ids, 60) for name in ("shop", "telco")}
    places = play({"bank": matching.lead(sides["bank"], members["bank"].ids, sizes), **scripts})["bank"]
    assert len(places) == 20
    assert places.tolist() != list(range(10, 30))


def test_in_a_count_a_partner_gets_the_same_whatever_the_overlap():
    none, full = (run(terms_of("count"), members_of(range(50), range(at, at + 50))) for at in (100, 0))
    assert none.sent["bank", "shop"] == full.sent["bank", "shop"]


def test_the_label_holder_sees_no_overlap_with_a_single_partner(monkeypatch):
    seen, read = [], read_table

    def watched(cells, tags):
        seen.append(read(cells, tags))
        return seen[-1]

    monkeypatch.setattr("p2pfl.vertical.alignment.curve_matching.read_table", watched)
    found = run(terms_of("match"), members_of(range(200), range(100), range(100, 200)))
    assert found["bank"].report.common == 0
    for values in seen[-2:]:  # What it reads at each partner, which has half of its ids.
        assert len(np.unique(values)) == 200
        assert all(abs(np.bitwise_count(half).mean() - 32) < 2 for half in np.split(values, 2))


def test_the_names_of_common_ids_do_not_come_in_the_order_of_the_ids():
    names = run(terms_of("match"), members_of(range(40), range(40))).sent["bank", "shop"][-1]
    listed = [names[at : at + 16] for at in range(0, 640, 16)]
    assert listed == sorted(listed)


def test_partners_cap_the_label_holders_ids():
    members = members_of(range(11), range(5))
    sides = sides_of(terms_of("count", most_ids=10), members, suite("aes"))
    sides["bank"] = replace(sides["bank"], terms=terms_of("count"))
    with pytest.raises(RoundFailed, match="shop: bank has 11 ids, and the job allows 10"):
        play({name: matching.greet(sides[name], members[name]) for name in members})


def test_a_partner_answers_no_count_of_fewer_than_ten_ids():
    members = members_of(range(9), range(50))
    sides = sides_of(terms_of("count"), members, suite("aes"))
    sides["bank"] = replace(sides["bank"], terms=terms_of("match"))
    with pytest.raises(RoundFailed, match=r"shop: a count needs at least 10 ids.*bank has 9"):
        play({name: matching.greet(sides[name], members[name]) for name in members})


def test_few_common_people_are_explained():
    members = {name: replace(each, shape=f"{len(name)} digits: 98 %") for name, each in made_up(99).items()}
    with pytest.raises(RoundFailed, match=r"only 99 ids are common .*bank has 4 digits: 98 %.*needs 100"):
        run(terms_of(), members)
    with pytest.raises(RoundFailed, match="the 21 columns of shop need 105"):
        run(terms_of(), made_up(100, (1, 21)))
    assert "no ids are common" in run(terms_of("count"), members_of(range(10), [20]))["bank"].report.notes[0]


@pytest.mark.parametrize(
    ("sender", "size", "data", "message"),
    [
        ("bank", 65 * 5, bytes(65 * 5), "not on the curve"),
        ("shop", 65 * 5, b"\x04" * 65 * 5, "not on the curve"),
        ("bank", 4, (6).to_bytes(4, "little"), "more ids are common"),
        ("bank", 16 * 5, bytes(16 * 5), "none of ours"),
        ("shop", 31, b"\xff" * 31, "more than 262144 bytes"),
        ("shop", 31, (27).to_bytes(4) + b'{"ids":99999999,"shape":""}', "no valid Size"),
    ],
    ids=range(6),
)
def test_what_another_member_sends_is_checked(sender, size, data, message):
    def change(name, sent):
        return data if (name, len(sent)) == (sender, size) else sent

    with pytest.raises(Malformed, match=message):
        run(terms_of("match"), members_of(range(5), range(5)), change=change)
