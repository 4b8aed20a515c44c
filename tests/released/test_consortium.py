"""The consortia that releases from 0.2.0 on have stored give the same answers, and go on."""

import csv
import json
from pathlib import Path

import pytest

from p2pfl import Consortium
from tests.released.answers import output, unpack
from tests.released.folders import HERE, LAST_RELEASE, RELEASES
from tests.released.stored_consortium import answers_with_peers, answers_without_peers

RELEASED = sorted(path.parent for path in HERE.glob("*/stored.tar.gz") if path.parent.name not in RELEASES)
each_release = pytest.mark.parametrize("released", RELEASED, ids=lambda released: released.name)


@each_release
def test_the_stored_jobs_open_and_predict_without_peers(released, tmp_path, monkeypatch):
    unpack(released, tmp_path)
    monkeypatch.chdir(tmp_path / "consortium")
    answers = json.loads((released / "answers.json").read_text())
    jobs = dict(line.split() for line in Path("jobs.txt").read_text().splitlines())
    bank = Consortium("bank-a")
    for name in jobs.keys() - {"half"}:
        assert str(bank.job(jobs[name]).state) == answers[f"state of {name}"]
    for name in ("regression", "trees", "scorecard", "training"):
        rows = csv.DictReader(output("predict", "bank-a", "new.csv", "--job", jobs[name]).splitlines())
        assert [float(row["p(yes)"]) for row in rows][:5] == pytest.approx(answers[name], rel=1e-4, abs=1e-6)
    for file in ("ledger.txt", "model.safetensors.passport"):
        assert json.loads(output("verify", file, "--json"))["verified"]


def approximately(answer):
    if isinstance(answer, list):
        return [approximately(each) for each in answer]
    return pytest.approx(answer, rel=1e-4, abs=1e-6) if isinstance(answer, float) else answer


@pytest.mark.long_except(LAST_RELEASE.name)
@pytest.mark.alone
@pytest.mark.timeout(600)
@each_release
def test_the_stored_consortium_gives_the_same_answers_and_goes_on(released, tmp_path, monkeypatch):
    unpack(released, tmp_path)
    monkeypatch.chdir(tmp_path / "consortium")
    recorded = json.loads((released / "answers.json").read_text())
    answers = answers_without_peers(recorded)
    for run in Path().glob("runs/hospital*"):
        output("report", str(run))
    answers |= answers_with_peers()
    assert answers == {question: approximately(answer) for question, answer in recorded.items()}
