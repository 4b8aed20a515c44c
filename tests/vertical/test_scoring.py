import json
import os
from functools import cache
from pathlib import Path

import numpy as np
import pytest

from p2pfl.crypto.suite import suite
from p2pfl.vertical.crypto.matching import Key
from p2pfl.vertical.evaluation.metrics import metrics_of
from p2pfl.vertical.inference.scoring import answers_in, score, scoring_table
from p2pfl.vertical.models import Model, Part
from p2pfl.vertical.points import points_of
from p2pfl.vertical.rows.ids import uniform_hashes
from tests.vertical.members import consenting, made_up, people_of, run, terms_of

AES = suite("aes")


@cache
def trained(model):
    members = made_up(400, (2, 2, 1))
    members["bank"].x[0, ::9] = members["shop"].x[0, ::5] = np.nan
    if model == "trees":  # With open leaves; `test_shared_scoring.py` has the others.
        found = run(terms_of(model=model, trees=4, depth=2), consenting(members))
    else:
        found = run(terms_of(model=model), members)
    # Through their files, and with the partners' rows in another order.
    kept = {
        name: type(each.model).model_validate_json(each.model.model_dump_json())
        for name, each in found.outcomes.items()
    }
    shuffled = {name: people_of(range(399, -1, -1), members[name].x.T[::-1]) for name in ("shop", "telco")}
    tables = {
        name: scoring_table(AES, kept[name], each, os.urandom, lambda *_: None) for name, each in shuffled.items()
    }
    return members, found["bank"].report, kept, tables


def look_up(model, tables, absent=None):
    def ask(ids, _):
        found = {}
        for name, table in tables.items():
            key = Key.new(AES, table.salt, os.urandom)
            tags = key.unblind(Key(AES, table.salt, table.secret).evaluate(key.blind(ids)), model.words_of(name))
            found[name] = f"{name} is absent" if name == absent else answers_in(table.cells, tags, model, name)
        return found

    return ask


@pytest.mark.parametrize("kind", ["scorecard", pytest.param("trees", marks=pytest.mark.long)])
def test_scores_equal_those_of_the_training(kind):
    members, report, kept, tables = trained(kind)
    bank, model = members["bank"], kept["bank"]
    rows = np.flatnonzero(uniform_hashes(bank.ids, 0) < 0.2)
    found = score(model, bank.x[:, rows], [bank.ids[row] for row in rows], {}, look_up(model, tables))
    assert set(found.models) == {"together"}
    assert metrics_of(bank.y[rows], found.values, True) == report.together
    one = score(model, bank.x[:, rows[:1]], [bank.ids[rows[0]]], {}, look_up(model, tables))
    assert one.values[0] == found.values[0]


def test_trees_that_release_0_2_0_has_stored_give_the_scores_that_it_gave():
    stored = json.loads(Path(__file__).with_name("trees_of_0_2_0.json").read_text())
    model, part = (
        Model.model_validate_json(json.dumps(stored["model"])),
        Part.model_validate_json(json.dumps(stored["part"])),
    )
    people = people_of(range(8), np.array(stored["partner_x"], float).T)
    tables = {"shop": scoring_table(AES, part, people, os.urandom, lambda *_: None)}
    scores = score(model, np.array(stored["x"]), people.ids, {}, look_up(model, tables))
    assert scores.values.tolist() == pytest.approx(stored["scores"], rel=1e-12)


def test_each_row_says_if_it_was_scored_alone():
    members, _, kept, tables = trained("scorecard")
    model, x, known = kept["bank"], members["bank"].x[:, :5], members["bank"].ids[0]
    ids = [known, b"stranger", b"", known, known]
    found = score(model, x, ids, {3: "a is no number"}, look_up(model, tables))
    assert found.models == ["together", "alone", "alone", "", "together"]
    unknown = "shop does not know this person; telco does not know this person"
    assert found.notes == ["", unknown, "the row has no id", "a is no number", ""]
    assert (found.values[1:3] == model.predict(x)[1:3]).all()
    assert np.isnan(found.values[3])
    found = score(model, x[:, :1], [known], {}, look_up(model, tables, "telco"))
    assert (found.values[0], found.models, found.notes) == (model.predict(x)[0], ["alone"], ["telco is absent"])


def test_a_partner_cannot_tell_who_is_scored_and_old_look_ups_open_no_new_table():
    members, _, kept, tables = trained("scorecard")
    old, ids = tables["shop"], members["shop"].ids[:20]
    assert len({Key.new(AES, old.salt, os.urandom).blind(ids[:1]) for _ in range(3)}) == 3
    tags = Key(AES, old.salt, old.secret).tags(ids, 2)
    known, scores = answers_in(old.cells, tags, kept["bank"], "shop")
    assert known.all()
    assert np.abs(scores / kept["shop"].unit - np.rint(scores / kept["shop"].unit)).max() < 1e-9
    new = scoring_table(AES, kept["shop"], members["shop"], os.urandom, lambda *_: None)
    assert not answers_in(new.cells, tags, kept["bank"], "shop")[0].any()


def test_the_table_of_points_adds_up_to_the_score():
    members, _, kept, _ = trained("scorecard")
    table, x = points_of(kept["shop"]), members["shop"].x
    total = np.zeros(400)
    for column, rule, points in zip(*table.values(), strict=True):
        values = x[int(column[1:] or 0)]
        applies = rule == "always" or (np.isnan(values) if rule == "is missing" else values >= float(rule.split()[-1]))
        total += points * applies
    assert total == pytest.approx(kept["shop"].score.of(x))
