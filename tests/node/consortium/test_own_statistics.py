"""`p2pfl export --own-statistics`, on the files that a finished job has left."""

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from torch import nn

from p2pfl import save_model
from p2pfl.core.gain import gain_of
from p2pfl.core.trace import Evaluated, PeerFinished
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.disk.local_baseline import LocalBaseline, write_baseline
from p2pfl.node.disk.own_statistics import Own, OwnStatisticsFiles, note_script
from p2pfl.node.disk.run_files import AVERAGE_FILE, BATCH_NORM_FOLDER, BEST_FILE, MODEL_FILE, RUN_FOLDER
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceWriter
from p2pfl.node.jobs.training.global_models import KNOWN_GLOBAL
from p2pfl.node.jobs.training.round_log import RoundLog
from p2pfl.script.links.job_peer import JobPeer
from tests.node.consortium.sharing import finish, trial_in


def model_after(rounds):
    """All averaged values of the model after r rounds are r. The site's own statistics for it are 10 r."""
    return {name: np.full(1, rounds, np.float32) for name in ("bias", "running_mean", "running_var", "weight")}


def finished_job(banks, folder, *, ends_with=2, trains=True, **terms):
    """Return the run folder of a job of two rounds, whose best model is that of the first."""
    trial = trial_in(folder, training={"rounds": 2, "algorithm": "fedavg", "clip_norm": 1.0})
    save_model(nn.BatchNorm1d(1), trial / "start.safetensors")
    own = finish(banks, banks["bank-a"].propose(like=trial, **terms)).finished()
    run = own.folder / RUN_FOLDER
    trace = TraceWriter(run / TRACE_FILE, traffic=lambda: (0, 0))
    trace.write(PeerFinished("done", 2, agreed=True, reason=""))
    trace.close()
    about = {"charter": own.charter.hash().hex(), "rounds": "2"}
    replaced = {} if ends_with == 2 else {"best_rounds": str(ends_with), "warning": "rejected"}
    save_file(model_after(ends_with) | {"num_batches_tracked": np.array(4)}, run / MODEL_FILE, about | replaced)
    save_file(model_after(2), run / AVERAGE_FILE, about)
    save_file({"model": np.ones(4, np.float32)}, run / BEST_FILE, about | {"rounds": "1", KNOWN_GLOBAL: "true"})
    files = OwnStatisticsFiles(run, own.charter.training)
    for rounds in (1, 2) if trains else ():
        files.store(Own(statistics_in(model_after(10 * rounds)), rounds))
        files.pair_with(statistics_in(model_after(rounds)), rounds)
    return run


def statistics_in(model):
    return {name: RawTensor.of(values) for name, values in model.items() if "running" in name}


@pytest.fixture
def export(banks, tmp_path, p2pfl):
    def export(*options):
        """Return the exported weight and running mean, and what is printed."""
        path = tmp_path / "model.safetensors"
        said = p2pfl("export", banks.folders["bank-a"], path, *options)
        return [load_file(path)[name].item() for name in ("weight", "running_mean")], said

    return export


def test_each_model_gets_the_statistics_of_its_round(banks, tmp_path, export):
    finished_job(banks, tmp_path)
    assert export()[0] == [2, 2]
    assert export("--best", "--own-statistics")[0] == [1, 10]
    values, said = export("--own-statistics")
    assert values == [2, 20]
    assert "own statistics from round 2" in said


def test_a_stored_job_whose_model_was_replaced_keeps_that_file(banks, tmp_path, export):
    finished_job(banks, tmp_path, ends_with=1)
    assert export()[0] == [1, 1]
    assert export("--own-statistics")[0] == [1, 10]


def test_export_asks_which_model_is_meant_if_the_script_has_validated_another(banks, tmp_path, export, p2pfl):
    run = finished_job(banks, tmp_path)
    assert "has the averaged ones" not in export()[1]
    note_script(run, evaluates_own=True)
    said = p2pfl("export", banks.folders["bank-a"], tmp_path / "which.safetensors", code=2)
    assert "add --own-statistics to deploy it there, or --averaged-statistics" in said
    values, said = export("--averaged-statistics")
    assert values == [2, 2]
    assert "has the averaged ones" in said
    assert "has the averaged ones" not in export("--own-statistics")[1]


@pytest.mark.parametrize("evaluates_own", [False, True])
def test_the_verdict_comes_only_with_the_statistics_that_it_judges(banks, tmp_path, export, evaluates_own):
    run = finished_job(banks, tmp_path)
    RoundLog(run, banks["bank-a"].jobs()[0].terms().charter, "bank-a", plan=None, resume=None).note(Evaluated(0, {}))
    write_baseline(run, LocalBaseline({}, gain_of({"dice": 0.9}, {"dice": 0.0}, {"dice": "max"})))
    note_script(run, evaluates_own=evaluates_own)
    assert ("this member loses" in export("--averaged-statistics")[1]) != evaluates_own
    assert ("this member loses" in export("--own-statistics")[1]) == evaluates_own


def test_an_earlier_model_never_gets_the_statistics_of_the_last(banks, tmp_path, p2pfl):
    (finished_job(banks, tmp_path) / BATCH_NORM_FOLDER / "1.safetensors").unlink()
    said = p2pfl("export", banks.folders["bank-a"], tmp_path / "a.safetensors", "--best", "--own-statistics", code=2)
    assert "only for other rounds' models" in said


def test_a_script_takes_them_into_a_job_that_continues(banks, tmp_path):
    finished_job(banks, tmp_path)
    job = banks["bank-a"].propose(continues=banks["bank-a"].jobs()[0], tell=print)
    banks.carry()
    for name in set(job.invited) - {"bank-a"}:
        banks[name].job(job.id).approve(tell=print)
    banks.carry()
    for name in ("bank-a", *job.invited):
        banks.step(name, job)
    run = JobPeer(banks.folders["bank-a"], job.id).home().run_path
    own = OwnStatisticsFiles(run, job.terms().charter.training).pair_with(statistics_in(model_after(2)), 0)
    assert own.statistics["running_mean"].numbers() == 20


def test_a_start_that_a_script_has_saved_with_them_is_refused(banks, tmp_path, p2pfl):
    finished_job(banks, tmp_path)
    model = nn.BatchNorm1d(1)
    for statistics, code in ((2, 0), (20, 2)):
        model.running_mean.fill_(statistics)
        model.running_var.fill_(statistics)
        save_model(model, tmp_path / "saved.safetensors")
        said = p2pfl(
            "propose", banks.folders["bank-a"], "--start", tmp_path / "saved.safetensors", "--rounds=1", code=code
        )
        assert ("has this member's own statistics of batch norm" in said) == bool(code)


def test_such_a_file_as_a_start_is_refused(banks, tmp_path, export, p2pfl):
    finished_job(banks, tmp_path)
    for option, code in (("--averaged-statistics", 0), ("--own-statistics", 2)):
        export(option)
        said = p2pfl(
            "propose", banks.folders["bank-a"], "--start", tmp_path / "model.safetensors", "--rounds=1", code=code
        )
        assert ("has the statistics of batch norm of bank-a alone" in said) == bool(code)


@pytest.mark.parametrize(
    ("terms", "options", "refusal"),
    [
        ({"trains": False}, (), "bank-a has none from this job"),
        ({"privacy": {"noise": 5.0, "epsilon": 8.0}}, (), "does not work with differential privacy"),
        ({}, ("--passport",), "--passport is for the model that a job's members name"),
    ],
)
def test_refusals(banks, tmp_path, p2pfl, terms, options, refusal):
    finished_job(banks, tmp_path, **terms)
    path = tmp_path / "model.safetensors"
    assert refusal in p2pfl("export", banks.folders["bank-a"], path, "--own-statistics", *options, code=2)
    assert not path.exists()
