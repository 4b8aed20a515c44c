"""A script's job shows how it compares with training alone, and until then how to find out."""

import sys

import numpy as np
import pytest

from p2pfl import save_model
from p2pfl.core.gain import gain_of
from p2pfl.core.metric_kinds import modes_of
from p2pfl.core.trace import Evaluated
from p2pfl.node.disk.local_baseline import LocalBaseline, write_baseline
from p2pfl.node.disk.own_figures import note_figures
from p2pfl.node.disk.run_files import MODEL_FILE
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceWriter
from p2pfl.script.links.job_peer import JobPeer
from p2pfl.script.links.peer_link import PeerLink
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import finish, measured_job, trial_in
from tests.web.browser import Browser

CURVE = {0: {"auc": 0.4}, 3: {"auc": 0.99, "examples": 500}}
LOSES = LocalBaseline(CURVE, gain_of(CURVE[3], {"auc": 0.775}, {"auc": "max"}))


@pytest.fixture
def banks(tmp_path):
    return Offline(make_consortium(tmp_path, BANKS[:3]))


def test_the_page_leads_with_the_verdict_and_draws_the_baseline(banks, tmp_path):
    job, run = measured_job(banks, tmp_path)
    browser = Browser(banks.folders["bank-a"]).enter()
    assert "has not been compared" in browser.ask(f"en/jobs/{job.id}").text
    write_baseline(run, LOSES)
    page = browser.ask(f"en/jobs/{job.id}").text
    assert page.index("You lose against training alone") < page.index("signed this result")
    assert page.count("local-only, on your rows") == 1
    assert "has not been compared" not in page


def test_the_page_does_not_claim_to_know_which_rows_a_script_has_evaluated(banks, tmp_path):
    job = finish(banks, banks["bank-a"].propose(like=trial_in(tmp_path)))
    browser = Browser(banks.folders["bank-a"]).enter()
    assert "has measured" not in browser.ask(f"en/jobs/{job.id}").text
    trace = TraceWriter(job.finished().folder / "run" / TRACE_FILE, traffic=lambda: (0, 0))
    trace.write(Evaluated(1, {"auc": 0.75}))
    trace.close()
    page = browser.ask(f"en/jobs/{job.id}").text
    assert "on rows that it chose" in page
    assert "held-out" not in page


def test_a_script_ends_with_the_command_until_the_job_has_a_verdict(banks, tmp_path, monkeypatch, capsys):
    job, run = measured_job(banks, tmp_path)
    save_model({"w": np.ones(4, np.float32)}, run / MODEL_FILE)
    note_figures(run, modes=modes_of(CURVE[0]))
    monkeypatch.chdir(banks.folders["bank-a"])
    monkeypatch.setattr(sys, "argv", ["train.py", "--token", "secret"])

    def last_lines():
        link = PeerLink(JobPeer(banks.folders["bank-a"], job.id))
        for _ in range(2):
            link.load_last_average(lambda _: None)
        return capsys.readouterr().err

    assert last_lines().count(f"p2pfl run train.py --config . --job {job.id[:8]} --alone -- ARGUMENTS\n") == 1
    write_baseline(run, LocalBaseline(CURVE, None))
    assert "--alone" not in last_lines()
