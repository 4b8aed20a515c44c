"""Trained trees whose leaves stay shared, in daily use: scores, reasons, measures, restarts and limits."""

import json
import shutil
from contextlib import asynccontextmanager

import numpy as np
import pytest
import trio
import trio.testing

from p2pfl.core.errors import InvalidConfig, StreamReset
from p2pfl.crypto.curves import POINT_BYTES
from p2pfl.models.deadline import Deadline
from p2pfl.vertical.crypto.matching import Key
from p2pfl.vertical.inference import shared_scoring
from p2pfl.vertical.job.answerer import lookups_today
from p2pfl.vertical.job.drift import drift_of
from p2pfl.vertical.job.files import load_held_out, load_model
from p2pfl.vertical.job.model import VerticalModel
from p2pfl.vertical.job.sessions import Sessions
from p2pfl.vertical.rows.ids import uniform_hashes
from tests.vertical.trained_pair import PEOPLE, Pair, Pipe

pytestmark = pytest.mark.long


class TreePair(Pair):
    """Its shop keeps one answerer for all streams, as a real peer does."""

    def reset(self):
        super().reset()
        self.restart_shop()

    def restart_shop(self):
        self.answerer = self.kind.answerer(self.shop, None)

    @asynccontextmanager
    async def ask(self, _):
        near, far = trio.testing.memory_stream_pair()
        holder = next(each.peer_id for each in self.bank.charter.members if each.name == "bank")

        async def serve():
            async with far:
                await self.answerer(Pipe(far, holder))

        trio.lowlevel.spawn_system_task(serve)
        yield Pipe(near, "shop")


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return TreePair(tmp_path_factory.mktemp("pair"), model="trees", trees=6, rate=0.3, lookups=400)


@pytest.fixture
def pair(trained):
    trained.reset()
    return trained


@pytest.fixture
def new_sessions(monkeypatch):
    """The places of the members that have begun a session, in that order."""
    places, new_engine = [], Sessions._new_engine
    monkeypatch.setattr(Sessions, "_new_engine", lambda self, place: (places.append(place), new_engine(self, place))[1])
    return places


def held_out_rows(pair):
    is_held_out = uniform_hashes([row["id"].lower().encode() for row in pair.rows], 0) < 0.2
    return [row for row, each in zip(pair.rows, is_held_out, strict=True) if each]


def test_a_file_and_one_applicant_get_the_scores_of_the_training(pair, monkeypatch):
    monkeypatch.setattr(shared_scoring, "BATCH_ROWS", 40)
    result, told = pair.result(), []
    assert result.model.format == 2
    rows = held_out_rows(pair)
    held_out = load_held_out(pair.bank.folder, result.model)
    scores = result.predict(rows, told.append)
    assert set(scores["model"]) == {"together"}
    assert scores["p(yes)"].tolist() == result.model.predict(held_out.x, held_out.given).tolist()
    assert len(set(scores["p(yes)"])) > 5
    assert result.predict_one(rows[3]).value == scores["p(yes)"][3]
    assert f"shop has scored 40 of {len(rows)} rows" in told


def test_each_row_is_a_look_up_and_the_partner_sees_no_id_twice(pair, monkeypatch):
    points, evaluate = [], Key.evaluate
    monkeypatch.setattr(Key, "evaluate", lambda key, data: (points.append(data), evaluate(key, data))[1])
    result = pair.result()
    rows = [
        {"id": "C0007", "age": 21},
        {"id": "stranger", "age": 30},
        {"id": "C0007", "age": 68},
        {"id": "", "age": 30},
    ]
    scores = result.predict(rows)
    assert scores["note"] == ["", "shop does not know this person", "", "the row has no id"]
    assert scores["p(yes)"][1] == scores["p(yes)"][3]
    assert lookups_today(pair.shop.folder) == 3
    assert len(np.unique(np.frombuffer(points[0], f"V{POINT_BYTES}"))) == 3
    assert [result.predict_one(rows[row]).value for row in (0, 2)] == scores["p(yes)"][[0, 2]].tolist()
    assert result.predict(rows[:1] * 396)["note"][0] == (
        "shop refuses: 5 of the 400 look-ups of a day (UTC) are used; score at most 395 of these rows today"
    )


def test_transfers_are_kept_until_the_partner_starts_again_also_for_a_new_table(pair, new_sessions):
    result = pair.result()
    result.scorer.asker.warm_up(Deadline.after(60))
    expected = result.predict_one(pair.rows[0])
    pair.deliver(**{name: cells[::-1] for name, cells in pair.columns.items()})
    assert result.predict_one(pair.rows[0]) == expected
    assert sorted(new_sessions) == [0, 1]
    pair.answerer._sessions._idle.clear()
    assert result.predict_one(pair.rows[0]) == expected
    assert sorted(new_sessions) == [0, 0, 1, 1]


def test_a_request_that_breaks_off_is_scored_alone_and_the_next_is_right(pair, new_sessions, monkeypatch):
    expected = pair.result().predict_one(pair.rows[0])
    result = pair.result()

    def broken(*_):
        raise StreamReset("the link is down")

    with monkeypatch.context() as patch:
        patch.setattr(shared_scoring, "owner_shares", broken)
        score = result.predict_one(pair.rows[0])
        assert (score.model, score.note) == ("alone", "shop is absent: its peer does not answer")
    assert result.predict_one(pair.rows[0]) == expected
    assert len(new_sessions) == 6


def test_a_deadline_gives_the_score_alone(pair):
    result = pair.result()
    late = result.predict_one(pair.rows[0], deadline=0.001)
    assert late.model == "alone"
    assert late.note.startswith("shop has not answered within 0.001 s")
    assert result.predict_one(pair.rows[0], deadline=60).model == "together"


def test_parts_of_two_attempts_do_not_score(pair):
    file = pair.shop.folder / "model.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"run": "ab" * 32}))
    pair.restart_shop()
    score = pair.result().predict_one(pair.rows[0])
    assert (score.model, score.note) == (
        "alone",
        "shop refuses: its part of the model is from another run; train again",
    )


def test_a_reason_of_the_joint_trees_is_what_they_add_to_the_score_alone(pair):
    result = pair.result()
    scores = result.predict(pair.rows[:20], reasons=2)
    alone = result.model.predict(np.array([[row["age"] for row in pair.rows[:20]]], float))
    added = np.log(scores["p(yes)"] / scores["p(no)"]) - np.log(alone / (1 - alone))
    is_first = np.array(scores["reason 1"]) == "joint trees with shop"
    assert is_first.any()
    assert scores["effect 1"][is_first] == pytest.approx(added[is_first], abs=1e-5)
    assert set(scores["reason 1"] + scores["reason 2"]) == {"joint trees with shop", "age", ""}


def test_both_members_measure_and_monitor(pair, tmp_path):
    bank, shop = VerticalModel(pair.bank), VerticalModel(pair.shop)
    assert bank.evaluate(None).evaluation == pair.result().report.together
    shutil.copy(pair.table.with_name("bank.csv"), tmp_path / "later.csv")
    assert bank.evaluate(tmp_path / "later.csv").examples == PEOPLE
    importances = bank.importance(None, lambda *_: None)
    assert [each.column for each in importances.columns] == ["joint trees with shop", "age"]
    assert importances.columns[0].drop > 0.1
    assert "grown alone" in importances.notes[0]
    assert shop.importance(None, lambda *_: None).columns[0].column == "owed"
    pair.deliver(owed=pair.columns["owed"] * 100)
    assert "owed (PSI" in drift_of(pair.shop, None, 30).misfit
    assert "no longer fits" in pair.result().predict_one(pair.rows[0]).note


def test_export_says_why_it_refuses_and_a_partner_gets_its_questions(pair, tmp_path):
    with pytest.raises(InvalidConfig, match=r"secret shares.*--consent trees"):
        pair.result().export(tmp_path / "trees.json")
    assert not (tmp_path / "trees.json").exists()
    pair.kind.result(pair.shop).export(tmp_path / "questions.csv")
    lines = (tmp_path / "questions.csv").read_text().splitlines()
    assert len(lines) - 1 == len(set(load_model(pair.shop.folder).own_questions))


def test_with_consent_the_exported_trees_give_the_scores_of_scoring_and_of_the_training(tmp_path):
    xgboost = pytest.importorskip("xgboost")
    pair = Pair(tmp_path, ["consent=trees"], model="trees", trees=6, rate=0.3)
    result = pair.result()
    result.export(tmp_path / "trees.json")
    booster = xgboost.Booster(model_file=tmp_path / "trees.json")
    held_out = load_held_out(pair.bank.folder, result.model)
    x = np.vstack([held_out.x, held_out.given["shop"]]).T
    exported = booster.predict(xgboost.DMatrix(x, feature_names=booster.feature_names))
    assert exported == pytest.approx(result.predict(held_out_rows(pair))["p(yes)"], abs=1e-6)
