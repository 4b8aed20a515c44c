"""A noisy study among real peers."""

import os
import signal

import pytest

from p2pfl.core.ledger import Sign
from p2pfl.node.consortium.budget_report import dataset_budgets
from tests.living import Living, make_consortium
from tests.studies.noisy.banks import EACH, NAMES, with_budgets

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
STALL = """
import pathlib
from p2pfl.gossip.exact_sum.machine import StudyMachine

upload = StudyMachine._upload

def all_but_the_first(machine, masked, now):
    marker = pathlib.Path(__file__).with_name("stalled")
    if marker.exists():
        return upload(machine, masked, now)
    marker.touch()
    return []

StudyMachine._upload = all_but_the_first
"""
"""Makes a member hold its first upload back, so that another can be killed after its own, and before the end."""


def test_three_peers_answer_through_a_kill_and_are_charged_once(tmp_path):
    study = EACH["crosstab"]
    (tmp_path / "sitecustomize.py").write_text(STALL)
    stalling = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])}
    with with_budgets(Living(make_consortium(tmp_path, NAMES), {"bank-c": stalling})) as banks:
        banks.start()
        job = banks.approve(banks["bank-a"].propose(study))
        journal = banks.folders["bank-b"] / "ledger" / "journals" / job.id
        banks.until(lambda: (journal / "sum-0").exists() and (tmp_path / "stalled").exists(), "bank-b has uploaded")
        sent = (journal / "sum-0").read_bytes()
        banks.kill("bank-b", signal.SIGKILL)
        (banks.folders["bank-b"] / "loans.csv").write_text("customer,region,default\n")  # Its rows are in the journal.
        banks.start("bank-b")
        banks.finish(job)

        answers = [banks.job(name, job).result() for name in NAMES]
        assert len({answer.chain for answer in answers}) == 1
        counts = answers[0]["counts"]
        rows = sum(counts[level][at] for level in ("no", "yes") for at in (0, 1))
        assert rows == pytest.approx(1200, abs=60)  # six deviations of the noise
        assert (journal / "start-1").exists()
        assert (journal / "sum-0").read_bytes() == sent
        for name in NAMES:
            file = banks[name].file
            assert len([*file.find(job.id).of(Sign, name)]) == 1
            (budget,) = dataset_budgets(file)
            assert (budget["studies"]["jobs"], budget["spent"]) == (1, pytest.approx(1, abs=1e-5))
            assert (budget["total_epsilon"], budget["uncovered"]) == (budget["spent"], {})
