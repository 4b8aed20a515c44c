"""Three real peers grow trees on shares, and score with them."""

import csv
import json

import numpy as np
import pytest

from p2pfl.commands.text.ledger import audit_lines
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium.audit import audit
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.vertical.evaluation.metrics import metrics_of
from p2pfl.vertical.job.score_limits import STARTS
from p2pfl.vertical.rows.ids import uniform_hashes
from tests.living import Living, make_consortium
from tests.vertical.customers import write_tables

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]
IDS = {"shop": "card", "telco": "user"}
PEOPLE = 2000


def proposed(living, trees, **options):
    terms = {"kind": "vertical", "action": "train", "target": "default", "model": "trees"}
    settings = {"trees": trees, "depth": 2, "rate": 0.6}
    job = living["bank"].propose(terms | settings, dataset="people", options={"id": "customer"}, tell=str)
    for partner, column in IDS.items():
        living.approve(job, partner, dataset="people", id=column, tell=str, **options)  # It warns of few columns.
    return job


def assert_scores_as_in_training(result, table):
    rows = list(csv.DictReader(table.read_text().splitlines()))[PEOPLE // 10 :]  # The telco lacks the first tenth.
    hashes = uniform_hashes([row["customer"].lstrip("0").encode() for row in rows], 0)
    held_out = [row for row, each in zip(rows, hashes, strict=True) if each < 0.2]
    scores = result.predict(held_out)
    assert set(scores["model"]) == {"together"}
    y = np.array([row["default"] == "yes" for row in held_out], float)
    assert metrics_of(y, scores["p(yes)"], True) == pytest.approx(result.report.together, abs=1e-9)
    assert result.predict_one(held_out[0]).value == pytest.approx(scores["p(yes)"][0], abs=1e-12)
    assert result.predict_one({"customer": 5, "debt": 1}).note == "telco does not know this person"


def verified_passport(living, member, job, folder):
    return audit_lines(audit(living[member].job(job.id).wait().passport(folder / "job.passport")))


def test_three_peers_train_and_score_although_one_is_killed_in_its_turn(tmp_path):
    tables = write_tables(tmp_path, PEOPLE)
    with Living(make_consortium(tmp_path, ("bank", *IDS))) as living:
        for name, path in tables.items():
            living.add_dataset(name, "people", path)
        living.start()
        job = proposed(living, trees=8)
        folders = {name: folder / "jobs" / job.id for name, folder in living.folders.items()}
        at_telco = JobFolder(folders["telco"])
        living.until(lambda: at_telco.step and at_telco.step.text == "growing trees", "the telco's turn has begun")
        living.kill("telco")  # The shop has ended its turn, and must take it again.
        assert at_telco.result is None
        living.start("telco")
        result = living.finish(job).result()

        assert result.report.together["auc"] > result.report.alone["auc"] + 0.1
        assert min(result.report.added.values()) > 0.02
        parts = [json.loads((folder / "model.json").read_text()) for folder in folders.values()]
        assert {(part["format"], part["run"]) for part in parts} == {(2, parts[0]["run"])}
        assert {(folder / STARTS).read_text() for folder in folders.values()} == {"2"}
        assert_scores_as_in_training(result, tables["bank"])
        with pytest.raises(InvalidConfig, match="--consent trees"):
            result.export(tmp_path / "trees.json")

        assert "shop says that it gave no --consent" in verified_passport(living, "shop", job, tmp_path)

        job = proposed(living, trees=2, consent="trees")
        result = living.finish(job).result()
        assert "shop says that it gave --consent trees" in verified_passport(living, "shop", job, tmp_path)
        assert "shop gave --consent trees" in living["shop"].job(job.id).result().report.notes
        assert not any("says that" in line for line in verified_passport(living, "bank", job, tmp_path))
        assert "consents" not in (tmp_path / "job.passport").read_text()
        assert result.model.format == 1
        assert_scores_as_in_training(result, tables["bank"])
        result.export(tmp_path / "trees.json")
        assert "shop #1" in (tmp_path / "trees.json").read_text()
