"""Scoring after the training: tables that change, bad rows, and partners that are late or gone."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.upkeep.cleaning import _still_scores
from p2pfl.vertical.inference.monitoring import reference_of, rows_in, stability
from p2pfl.vertical.job.answerer import lookups_today
from p2pfl.vertical.job.drift import accept_table, drift_of
from p2pfl.vertical.job.monitor import Monitor
from tests.vertical.trained_pair import PEOPLE, Pair

MISFIT = "shop refuses: its table no longer fits the model; the output of its peer says why"


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return Pair(tmp_path_factory.mktemp("pair"))


@pytest.fixture
def pair(trained):
    trained.reset()
    return trained


def test_the_psi_is_that_of_the_formula_and_chance_is_no_shift():
    assert stability("a", [500, 500], [800, 200]).psi == pytest.approx(0.3 * np.log(1.6) - 0.3 * np.log(0.4))
    rng = np.random.default_rng(0)
    terms = {"a": ColumnTerms(kind="number", low=-9.0, high=9.0)}
    reference = reference_of(terms, rng.normal(size=(1, 2000)))
    samples = [reference.count(rng.normal(size=(1, 50))) for _ in range(100)]
    assert sum(reference.compare(each)[0].psi > 0.25 for each in samples) > 10
    assert not any(map(reference.shifted, samples))
    assert reference.shifted(reference.count(rng.normal(1, size=(1, 200))))
    assert not reference.shifted(reference.count(np.full((1, 49), 9.0)))  # It would be a verdict on few people.


@pytest.mark.parametrize(
    ("column", "change"),
    [
        ("owed", lambda cells: cells * 100),
        ("owed", lambda cells: cells / 100),
        ("owed", lambda cells: np.where(np.arange(PEOPLE) % 7, cells, cells * 100)),
        ("owed", lambda cells: [""] * PEOPLE),
        ("owed", lambda cells: ["high"] * PEOPLE),
        ("plan", lambda cells: np.where(cells == "plus", "P2", "P1")),
    ],
)
def test_a_partner_whose_table_no_longer_fits_is_told_and_the_rows_say_so(pair, capsys, column, change):
    pair.deliver(**{column: change(pair.columns[column])})
    score = pair.result().predict_one(pair.rows[0])
    assert (score.model, score.note) == ("alone", MISFIT)
    assert column in capsys.readouterr().err
    assert lookups_today(pair.shop.folder) == 0
    pair.deliver()
    score = pair.result().predict_one(pair.rows[0])
    assert (score.model, score.note) == ("together", "")


def test_a_model_of_0_2_0_scores_and_notices_numbers_beyond_its_range(pair, capsys):
    for job in (pair.bank, pair.shop):
        (job.folder / "reference.json").unlink()
    assert pair.result().predict_one(pair.rows[0]).model == "together"
    pair.deliver(owed=pair.columns["owed"] * 100)
    assert pair.result().predict_one(pair.rows[0]).note == MISFIT
    assert "owed" in capsys.readouterr().err


def test_a_bad_row_of_a_partner_costs_one_person(pair, capsys):
    before = pair.result().predict(pair.rows[:5])
    columns = {name: [*cells, cells[0]] for name, cells in pair.columns.items()}
    columns["id"][1] = "1.23E+17"
    columns["owed"][2] = "much"
    columns["owed"][3] = 1e9  # One odd value is no reason to refuse, and so the bank cannot see it.
    pair.deliver(**columns)
    after = pair.result().predict(pair.rows[:5])
    assert after["note"] == ["shop does not know this person"] * 3 + ["", ""]
    assert after["p(yes)"][4] == before["p(yes)"][4]
    assert "4 of 301 rows cannot be used" in capsys.readouterr().err


def test_a_damaged_id_of_an_applicant_costs_one_row(pair):
    scores = pair.result().predict([{"id": "1.23E+17", "age": 30}, pair.rows[0]])
    assert scores["id"] == ["1.23E+17", "C0000"]
    assert scores["model"] == ["", "together"]
    assert "1.23E+17" in scores["note"][0]


def test_one_applicant_has_its_class_and_the_notes_on_its_values(pair):
    score = pair.result().predict_one({"id": "C0000", "age": 410})
    assert (score.model, score.positive) == ("together", "yes")
    assert score.note.startswith("age: outside")
    assert "positive='yes'" in repr(score)
    scores = pair.result().predict([{"id": "C0000", "age": 410}])
    assert list(scores)[:4] == ["id", "p(no)", "p(yes)", "model"]
    assert scores["p(yes)"][0] == score.value == pytest.approx(1 - scores["p(no)"][0])


def test_a_missing_value_that_training_did_not_have_is_in_the_note(pair):
    scores = pair.result().predict([{"id": "C0000", "age": None}, {"id": "C0000", "age": 41}])
    assert scores["note"] == ["age: missing, which it never was in training", ""]


def test_the_label_holder_counts_its_rows_and_is_warned_of_a_shift(pair):
    told = []
    pair.result().predict(pair.rows[:60], told.append)
    assert not told
    pair.result().predict([{**row, "age": 25} for row in pair.rows[:60]], told.append)
    assert "differ from those of the training in age (PSI" in told[0]
    monitor = Monitor(pair.bank.folder)
    assert rows_in(monitor.scored(2)) == 120
    for day in (pair.bank.folder / "scored").glob("*.json"):
        day.rename(day.with_stem("2001-01-01"))
    assert not monitor.scored(30)


def held_up(pair):
    """Return a way to the shop that hangs, an event for its first use, and one that lets it go on."""
    has_begun, may_go_on = threading.Event(), threading.Event()

    @asynccontextmanager
    async def ask(partner):
        has_begun.set()
        may_go_on.wait(30)
        async with pair.ask(partner) as stream:
            yield stream

    return ask, has_begun, may_go_on


def test_a_deadline_gives_the_score_alone_and_a_late_request_costs_no_look_up(pair):
    ask, has_begun, may_go_on = held_up(pair)
    result = pair.result(ask=ask)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(result.predict_one, pair.rows[0])
        assert has_begun.wait(30)
        late = result.predict_one(pair.rows[1], deadline=0.01)
        may_go_on.set()
    assert (late.model, late.note) == ("alone", "shop has not answered within 0.01 s")
    assert result.predict_one(pair.rows[2], deadline=30).model == "together"
    assert lookups_today(pair.shop.folder) == 2
    with pytest.raises(InvalidConfig, match="seconds above 0"):
        result.predict_one(pair.rows[0], deadline=0)


def test_requests_that_wait_share_one_exchange_and_each_gets_its_own_answers(pair, monkeypatch):
    expected = pair.result().predict(pair.rows[:6])["p(yes)"].tolist()
    ask, has_begun, may_go_on = held_up(pair)
    result = pair.result(ask=ask)
    worker = result.scorer.asker._workers["shop"]
    all_wait, wait = threading.Barrier(6, may_go_on.set), worker.wait
    monkeypatch.setattr(worker, "wait", lambda *arguments: (all_wait.wait(30), wait(*arguments))[1])
    with ThreadPoolExecutor(6) as pool:
        first = pool.submit(result.predict_one, pair.rows[0])
        assert has_begun.wait(30)
        others = list(pool.map(result.predict_one, pair.rows[1:6]))
    assert [each.value for each in (first.result(), *others)] == expected
    assert worker._exchanges <= 2


def test_a_partner_that_has_refused_is_not_called_absent(pair):
    down = pair.result(ask=pair.linkless.ask).predict_one(pair.rows[0])
    assert down.note == "shop is absent: the peer of bank is not up; run `p2pfl serve`"
    refused = pair.result(ask=pair.linkless.ask, has_refused=lambda name: name == "shop").predict_one(pair.rows[0])
    assert refused.note.startswith("shop has refused the job")


def test_a_partner_sees_its_drift_and_can_accept_a_table_that_is_right(pair):
    pair.deliver(owed=pair.columns["owed"] * 2)
    drift = drift_of(pair.shop, None, 30)
    assert [(each.column, each.has_shifted) for each in drift.columns] == [("owed", True), ("plan", False)]
    assert "owed (PSI" in drift.misfit
    accept_table(pair.shop)
    assert pair.result().predict_one(pair.rows[0]).model == "together"
    assert drift_of(pair.shop, None, 30).columns == drift.columns  # It still compares with the training.
    pair.deliver(owed=pair.columns["owed"] * 100)
    assert pair.result().predict_one(pair.rows[0]).note == MISFIT


def test_a_model_of_0_2_0_gets_bins_when_its_table_is_accepted(pair):
    (pair.bank.folder / "reference.json").unlink()
    with pytest.raises(InvalidConfig, match="--accept"):
        drift_of(pair.bank, None, 30)
    accept_table(pair.bank)
    pair.result().predict(pair.rows[:3])
    assert drift_of(pair.bank, None, 30).rows == 3


def test_a_stream_serves_many_requests_until_the_partner_refuses_the_job(pair, monkeypatch):
    refusers = set()
    monkeypatch.setattr(pair, "shop", replace(pair.shop, has_refused=refusers.__contains__))
    result = pair.result()
    assert [result.predict_one(row).model for row in pair.rows[:4]] == ["together"] * 4
    assert pair.streams <= 2
    streams = pair.streams
    refusers.add("shop")
    # It ends the open stream, as a partner that runs 0.2.0 always does. A real peer would refuse the next one.
    assert result.predict_one(pair.rows[0]).model == "together"
    assert pair.streams == streams + 1


def test_cleaning_spares_a_model_until_this_member_or_the_label_holder_has_ended_its_scoring(pair):
    def stays(*refusers):
        job = SimpleNamespace(
            proposer="bank", proposal=SimpleNamespace(kind="vertical"), firsts=lambda _: dict.fromkeys(refusers)
        )
        return _still_scores(job, "shop", JobFolder(pair.shop.folder))

    assert [stays(), stays("telco"), stays("shop"), stays("bank")] == [True, True, False, False]


def test_a_partner_whose_rows_mostly_have_a_placeholder_scores_as_it_trained(pair):
    guests = {name: [*cells, *cells, *cells] for name, cells in pair.columns.items()}
    guests["id"][PEOPLE:] = ["guest"] * (2 * PEOPLE)
    pair.deliver(**guests)
    scores = pair.result().predict([pair.rows[0], pair.rows[0] | {"id": "guest"}])
    assert scores["note"] == ["", "shop does not know this person"]
