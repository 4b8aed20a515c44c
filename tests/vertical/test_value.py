"""Information values of a partner's columns, against the same in the clear; and the columns that are then picked."""

import json
import re
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from pydantic import ValidationError
from scipy.special import expit

from p2pfl.core.errors import InvalidConfig, Malformed, RoundFailed
from p2pfl.crypto.suite import suite
from p2pfl.studies.scorecards.evidence import information_value
from p2pfl.vertical import summary, value
from p2pfl.vertical.job.rehearse import rehearse_files
from p2pfl.vertical.rehearsal import sides_of
from p2pfl.vertical.report import ColumnValue, Report
from p2pfl.vertical.rows.sample import sample_of
from p2pfl.vertical.shares.information import STEPS, information_values, rounded
from p2pfl.vertical.terms import Choices, with_picked_columns
from p2pfl.vertical.value import value_columns
from p2pfl.vertical.value_inputs import bins_of, class_portions_of
from p2pfl.web.language import reword
from tests.vertical.members import made_up, people_of, play, run, terms_of, write_csv
from tests.vertical.pair import run_pair, run_pair_in_clear, watch_openings

TERMS = terms_of("value")


def is_near(opened, exact):
    """Half a step, and a little for the logarithms."""
    return abs(opened - exact) <= max(0.0025, 0.025 * exact) + 0.001 + 0.005 * exact


def in_the_clear(bins, y):
    by_class = [np.bincount(bins[y == label], minlength=bins.max() + 1) for label in (0, 1)]
    return information_value(np.stack(by_class, axis=1))


def on_shares(bins, y, runner):
    flags = np.stack([1 - y, y], axis=1)
    sizes, portions, least = bins.max(axis=1) + 1, flags / flags.sum(0), 0.5 / flags.sum(0)

    def circuit(party):
        if party.is_holder:
            return information_values(party, None, sizes, portions, least)
        return information_values(party, bins, sizes, np.zeros(portions.shape), np.zeros(2))

    opened, at_partner = runner(circuit)
    assert at_partner is None
    return opened


def scripts_of(members, terms=TERMS):
    """The scripts after matching, if all have the same people."""
    sides = sides_of(terms, members, suite("aes"), np.random.default_rng(1).bytes)
    return {name: value_columns(sides[name], each, np.arange(len(each.ids))) for name, each in members.items()}


def classes_for(numbers, y, weights=None):
    bank = replace(people_of(numbers, y=y), weights=weights)
    return class_portions_of(sample_of(bank, np.arange(len(bank.ids)), TERMS), bank.classes)


@pytest.mark.parametrize(
    ("people", "ones", "runner"),
    [
        (100, 50, run_pair_in_clear),
        (6000, 50, run_pair_in_clear),
        (6000, 2500, run_pair_in_clear),
        pytest.param(1_000_000, 50, run_pair, marks=pytest.mark.long),
        pytest.param(1_000_000, 500_000, run_pair, marks=pytest.mark.long),
    ],
)
def test_values_are_those_in_the_clear_from_noise_to_a_copy_of_the_target(people, ones, runner):
    random = np.random.default_rng(0)
    y = (np.arange(people) < ones).astype(int)
    count = min(people // 50, 16)
    traces = [strength * y + random.normal(size=people) for strength in (0, 0.1, 0.3, 0.6, 1, 1.5)]
    bins = np.array([*(trace.argsort().argsort() * count // people for trace in traces), y, np.zeros_like(y)])
    opened = on_shares(bins, y, runner)
    assert set(opened) <= set(STEPS)
    for column, result in zip(bins, opened, strict=True):
        counts = np.stack([np.bincount(column[y == label], minlength=column.max() + 1) for label in (0, 1)])
        p, q = np.maximum(counts, 0.5) / counts.sum(axis=1, keepdims=True)
        assert is_near(result, (p - q) @ np.log(p / q))


def test_three_members_get_only_what_the_manual_says(monkeypatch):
    monkeypatch.setattr(value, "PIECE_COLUMNS", 2)
    openings = watch_openings(monkeypatch)
    members = made_up(600, widths=(1, 3, 1))
    members["shop"].x[2] = np.arange(600) < 49
    played = play(scripts_of(members))

    assert openings == {("information values", ("bank",))}
    values = played["bank"].entries["values"]
    assert [each.member for each in values] == ["shop", "shop", "shop", "telco", "bank"]
    assert values[0].value >= values[1].value
    assert values[2] == ColumnValue(member="shop", column="x2", bins=1, value=None, chance=None)
    for each in (*values[:2], *values[3:]):
        bins = bins_of(members[each.member].x[int(each.column[1:])], 0, np.arange(600))
        assert each.bins == bins.max() + 1 == 12
        assert is_near(each.value, in_the_clear(bins, members["bank"].y))
    for partner in ("shop", "telco"):
        assert played[partner].entries == {"people": None}
        assert played[partner].model is None
    assert "no value for 'x2'" in played["shop"].notes[1]
    assert ("shop", "telco") not in played.sent


def test_weights_and_duplicates_count_like_repeated_rows():
    random = np.random.default_rng(2)
    x = random.normal(size=1500)
    numbers = np.concatenate([np.arange(1500), random.integers(0, 1500, 900)])
    y = random.random(2400) < expit(x[numbers] - 1)
    weights = random.integers(1, 3, 2400) * np.where(x[numbers] > 0, 1 + y, 1)
    bank = replace(people_of(numbers, y=y), weights=weights.astype(float))
    played = play(scripts_of({"bank": bank, "shop": people_of(range(1500), x[:, None])}))
    bins = bins_of(x, 0, np.arange(1500))[numbers]
    (result,) = played["bank"].entries["values"]
    assert is_near(result.value, in_the_clear(np.repeat(bins, weights), np.repeat(y, weights)))
    assert not is_near(result.value, in_the_clear(bins, y))
    assert not played["bank"].notes


@pytest.mark.parametrize("rarer", [0, 1])
def test_49_people_in_a_class_end_the_job_before_a_column_is_named(rarer):
    # They have 98 rows, which must not count as people.
    numbers = np.concatenate([np.arange(400), np.arange(49)])
    members = {"bank": people_of(numbers, y=(numbers < 49) == rarer), "shop": made_up(400)["shop"]}
    sent = []
    with pytest.raises(RoundFailed, match=f"only 49 of the common people have the class '{rarer}'.* need 50"):
        play(scripts_of(members), lambda _, data: sent.append(data) or data)
    assert not any(b"x0" in data for data in sent)
    assert classes_for(range(400), (np.arange(400) < 50) == rarer).capped_persons == 0


def test_one_job_can_show_a_rare_value_of_a_chosen_person_and_a_partner_reads_that_before_it_approves():
    numbers = np.arange(5000)
    bank = replace(people_of(numbers, y=numbers % 2), weights=np.where(numbers == 0, 1e6, 1.0))
    portions = class_portions_of(sample_of(bank, numbers, TERMS), bank.classes).of_rows

    def value_if(has_rare_value):
        bins = np.where(numbers == 0, has_rare_value, numbers >= 4950).astype(int)
        p, q = (np.bincount(bins, of_class) for of_class in portions.T)
        return rounded((p - q) @ np.log(p / q))

    assert (value_if(False), value_if(True)) == (0, 0.02)
    others_learn = summary.lines(TERMS, 2)[2]
    assert "one job shows whether A CHOSEN PERSON has a rare value" in others_learn
    assert "only the program of bank can check" in others_learn


def test_the_summary_says_in_both_languages_that_common_values_can_show_too():
    others_learn = summary.lines(TERMS, 2).others_learn
    assert "THAT PERSON'S BIN IN MANY COLUMNS, also for common values" in others_learn
    assert not re.search(r"[a-z]+ [a-z]+", reword("zh", others_learn))


def test_the_label_holder_cannot_waive_the_floor():
    with pytest.raises(ValidationError, match="waive_label_limits applies only to"):
        terms_of("value", waive_label_limits=True)


@pytest.mark.parametrize("heavy", [1, 30, 49])
@pytest.mark.parametrize("label", [0, 1])
def test_no_weight_and_no_number_of_rows_lifts_a_person_above_a_fiftieth(heavy, label):
    numbers = np.concatenate([np.arange(400), np.full(500, 60)])
    weights = np.where(numbers < heavy, 1e9, 1.0)
    classes = classes_for(numbers, (numbers < 80) == label, weights)
    of_people = np.stack([np.bincount(np.sort(numbers), of_rows) for of_rows in classes.of_rows.T])
    assert of_people.sum(axis=1) == pytest.approx([1, 1])
    assert of_people.max() == pytest.approx(1 / 50)
    assert classes.capped_persons == min(heavy + 1, 49)


def test_noise_exceeds_the_value_by_chance_in_one_column_of_twenty():
    random = np.random.default_rng(3)
    y = np.arange(4000) < 600
    classes = classes_for(range(4000), y)
    chance = value._column_value("shop", "x", 10, 0.0, classes).chance
    noise = np.array([in_the_clear(random.integers(0, 10, 4000), y) for _ in range(1000)])
    assert 0.03 < (noise > chance).mean() < 0.08


@pytest.mark.parametrize(
    ("cells", "levels", "sizes"),
    [
        ([1] * 60 + [2] * 70 + [np.nan] * 50, 0, [60, 70, 50]),
        ([1] * 60 + [2] * 70 + [np.nan] * 49, 0, [60, 119]),
        ([1] * 49 + [np.nan] * 200, 0, [249]),
        ([np.nan] * 200, 0, [200]),
        ([7] * 100 + [np.nan] * 60, 0, [100, 60]),
        ([0] * 30 + [1] * 90 + [2] * 30 + [np.nan] * 55, 3, [60, 90, 55]),
        ([0] * 10 + [1] * 90 + [2] * 70, 3, [80, 90]),
        (list(range(3400)), 0, [200] * 17),
    ],
)
def test_every_row_is_in_a_bin_of_50_people(cells, levels, sizes):
    assert np.bincount(bins_of(np.array(cells, float), levels, np.arange(len(cells)))).tolist() == sizes


def test_a_partner_that_names_more_columns_than_it_has_is_refused():
    with pytest.raises(Malformed, match="more columns than it has"):
        play(scripts_of(made_up(200)), lambda _, data: data.replace(b'"total":3', b'"total":2'))


@pytest.fixture
def files(tmp_path):
    random = np.random.default_rng(4)
    risk = random.normal(size=500)
    ids = [f"c{number}" for number in range(500)]
    bank = {"id": ids, "age": random.integers(18, 80, 500), "loss": risk.round(3)}
    bank["default"] = np.where(2 * risk + random.logistic(size=500) > 1, "yes", "no")
    shop = {"id": ids, "orders": random.integers(0, 3, 500), "late payments": (risk > 0).astype(int)}
    shop["pays_by"] = np.array(["card", "invoice", ""])[np.digitize(risk + random.normal(size=500), [0, 1])]
    return [write_csv(tmp_path / "bank.csv", bank), write_csv(tmp_path / "shop.csv", shop)]


def rehearsed(files, **keys):
    terms = {"action": "value", "target": "default"} | keys.pop("terms", {})
    return rehearse_files(files, terms, {"id": "id", "columns": "age"}, {"id": "id"}, **keys)


def test_a_rehearsal_names_the_columns_to_pick_and_a_model_then_has_only_those(files, tmp_path):
    report = rehearsed(files, output=tmp_path / "values")
    assert report.telling_columns() == {"shop": ["late payments", "pays_by"]}
    assert report.lines()[-2].endswith("add: --partner-columns 'shop:late payments,pays_by'")
    assert report.lines()[-1].startswith("no column of bank passes that test")
    strong = report.values[0].model_copy(update={"member": "bank", "column": "debt"})
    with_strong = report.model_copy(update={"values": (*report.values, strong)})
    assert with_strong.lines()[-1].endswith("of bank, add: --columns debt")
    assert Report.model_validate_json((tmp_path / "values/bank/report.json").read_bytes()).values == report.values
    assert json.loads((tmp_path / "values/shop/report.json").read_bytes())["values"] is None

    picked = {"action": "train", "partner_columns": ["shop:late payments,pays_by"]}
    rehearsed(files, terms=picked, output=tmp_path / "model")
    assert list(json.loads((tmp_path / "model/shop/model.json").read_bytes())["columns"]) == [
        "late payments",
        "pays_by",
    ]


@pytest.mark.parametrize(
    ("terms", "problem"),
    [
        ({"target": "loss"}, "is a number, and information values need two classes"),
        ({"target": None}, "an information value needs a target"),
        ({"scheme": "paillier"}, "scheme applies only to"),
        ({"partner_columns": "shop"}, "write PARTNER:COLUMN"),
        ({"partner_columns": "shop:"}, "partner_columns"),
        ({"partner_columns": "bank:age"}, "bank: is no partner; name one of shop"),
        ({"partner_columns": "shop:returns"}, "returns"),
    ],
)
def test_terms_that_cannot_work_are_refused_before_matching(files, terms, problem):
    with pytest.raises(InvalidConfig, match=problem):
        rehearsed(files, terms=terms)


def test_a_table_with_too_few_rows_of_a_class_is_refused_when_it_is_read(files):
    write_csv(files[0], {"id": [f"c{n}" for n in range(200)], "age": [30, 40] * 100, "default": [1] * 49 + [0] * 151})
    with pytest.raises(InvalidConfig, match="has 49 rows of the class '1'"):
        rehearsed(files)


def test_a_partner_brings_the_picked_columns_or_fewer_and_reads_that_before_it_approves():
    terms = terms_of(partner_columns=["shop:a, b", "shop:c,a"])
    assert with_picked_columns(Choices(), terms, "shop").columns == ("a", "b", "c")
    assert with_picked_columns(Choices(columns="b"), terms, "shop").columns == ("b",)
    assert with_picked_columns(Choices(), terms, "telco").columns == ()
    with pytest.raises(InvalidConfig, match="bank has not picked 'd'"):
        with_picked_columns(Choices(columns="a,d"), terms, "shop")
    assert "shop brings at most these columns: 'a', 'b', 'c'" in summary.lines(terms, 3)[0]
    assert "NAME of each column" in summary.lines(TERMS, 2)[2]


def test_the_page_shows_the_values_as_a_table():
    values = (ColumnValue(member="shop", column="returns", bins=8, value=0.241, chance=0.02),)
    report = Report(action="value", member="bank", common=4000, values=values)
    job = SimpleNamespace(result=lambda: SimpleNamespace(report=report, common_file=None))
    own_job = SimpleNamespace(charter=SimpleNamespace(vertical=TERMS))
    (table,) = pytest.importorskip("p2pfl.web.outcomes").of_vertical(job, own_job, with_ids=False).tables
    assert [list(row) for row in table.rows] == [["shop", "returns", 0.241, 0.02, 8]]


@pytest.mark.long
@pytest.mark.parametrize(("suite_name", "members"), [("aes", 8), ("gm", 2)])
def test_a_whole_job_values_every_partner(suite_name, members):
    people = made_up(150, widths=(1,) * members)
    values = run(TERMS, people, suite_name)["bank"].report.values
    assert {each.member for each in values} == set(people)
    for each in values:
        bins = bins_of(people[each.member].x[0], 0, np.arange(150))
        assert is_near(each.value, in_the_clear(bins, people["bank"].y))
