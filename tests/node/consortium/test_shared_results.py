"""Where a job's metrics over all members are shown: only beside the model that they measured."""

import json

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from p2pfl.core.trace import PeerFinished
from p2pfl.node.disk.run_files import BEST_FILE
from p2pfl.node.disk.shared_values import FINAL
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceReader, TraceWriter
from p2pfl.node.monitoring.shared_metrics import NOT_MEASURED
from p2pfl.report.trackers import points_of
from p2pfl.web.outcomes import of_training
from tests.node.consortium.sharing import TOTALS, finish, measured_job, trial_in

LINE = "over all 3 members, for the model after 2 rounds: auc 0.875  loss 0.125 (mean)"


def test_jobs_and_curves(banks, tmp_path, p2pfl):
    job, run = measured_job(banks, tmp_path)
    command = ("jobs", banks.folders["bank-a"], job.id)
    assert f"{LINE}  <b>matrix [[123456, 2], [3, 4]]" in p2pfl(*command, "--wait")
    told = []
    job.wait(tell=told.append)
    assert "over all members after 1 round: auc 0.75  loss 0.25 (mean); the best so far" in told
    assert "bank-c" in told[-1]
    shared = json.loads(p2pfl(*command, "--json"))["shared_metrics"]
    assert shared["final"]["metrics"]["undefined"] is None
    assert [each["is_best"] for each in shared["evaluations"]] == [True, True, True, False]
    points = [point for entry in TraceReader(run / TRACE_FILE).read_new() for point in points_of(entry)]
    assert ({"all_members/auc": 0.75, "all_members/loss": 0.25}, 1) in points
    assert of_training(job, job.finished()).tables[0].rows[0] == ["auc", 0.875, 0.775]
    (run / FINAL).unlink()
    assert NOT_MEASURED in p2pfl(*command)
    assert not of_training(job, job.finished()).tables


def test_export(banks, tmp_path, p2pfl):
    job, run = measured_job(banks, tmp_path)
    command = ("export", banks.folders["bank-a"], tmp_path / "model.safetensors")
    metrics = tmp_path / "model.shared-metrics.json"
    assert LINE in p2pfl(*command)
    assert json.loads(metrics.read_text())["metrics"]["<b>matrix"] == [[123456, 2], [3, 4]]
    np.testing.assert_equal(load_file(tmp_path / "model.totals.safetensors"), TOTALS)

    best = {"model": np.full(4, 2, np.float32)}
    save_file(best, run / BEST_FILE, {"rounds": "2", "charter": "of an earlier job"})
    assert NOT_MEASURED in p2pfl(*command, "--best")
    assert not metrics.exists()

    (run / FINAL).unlink()  # as if the last evaluation had failed
    save_file(best, run / BEST_FILE, {"rounds": "2", "charter": job.finished().charter.hash().hex()})
    assert NOT_MEASURED in p2pfl(*command)
    assert f"the best global model by auc\n{LINE}" in p2pfl(*command, "--best")
    assert load_file(tmp_path / "model.safetensors")["w"].tolist() == [2] * 4


@pytest.mark.parametrize("masks", [{}, {"masks": "off"}])
def test_a_local_best_model_of_0_6_0_is_not_exported(banks, tmp_path, p2pfl, masks):
    trial = trial_in(tmp_path, training={"rounds": 4}, averaging={"topology": "path", "settle_rounds": 500, **masks})
    job = finish(banks, banks["bank-a"].propose(like=trial))
    own, file = job.finished(), tmp_path / "best.safetensors"
    trace = TraceWriter(own.folder / "run" / TRACE_FILE, traffic=lambda: (0, 0))
    trace.write(PeerFinished("done", 4, agreed=True, reason=""))
    trace.close()

    def export(rounds, code):
        about = {"rounds": str(rounds), "charter": own.charter.hash().hex()}
        save_file({"model": np.full(4, 2, np.float32)}, own.folder / "run" / BEST_FILE, about)
        return p2pfl("export", banks.folders["bank-a"], file, "--best", code=code)

    assert "not global; export without --best" in export(2, code=2)
    export(own.charter.rounds, code=0)
    assert load_file(file)["w"].tolist() == [2] * 4
