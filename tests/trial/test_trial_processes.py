"""`p2pfl run` with real processes. The script uses numpy, so that it starts quickly and its results are exact."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from p2pfl import Consortium
from tests.living import BANKS, PATIENCE, Living, make_consortium

pytestmark = pytest.mark.long

RUN = [sys.executable, "-m", "p2pfl", "run", "train.py"]
SCRIPT = """
import signal, subprocess, sys
from pathlib import Path
import numpy as np
import p2pfl
from own_data import VALUES

values = p2pfl.partition(VALUES, labels=VALUES)
model = {"w": np.zeros(4, np.float32)}

def evaluate(model):
    return {} if "hang" in sys.argv or "fail" in sys.argv else {"loss": np.mean((model["w"][0] - VALUES) ** 2)}

with p2pfl.join(model=model, evaluate=evaluate) as federation:
    for round in federation:
        model["w"] += (values.mean() - model["w"]) / 2
        if federation.output.parent.name == "federated-1" and {"hang", "fail"} & {*sys.argv}:
            subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
            if "fail" in sys.argv:
                raise KeyError("mine")
            Path("hangs").touch()
            signal.pause()
Path("last.txt").write_text(f"{federation.output.parent.name} {sys.argv[1:]}")
assert "torch" not in sys.modules
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    Path("own_data.py").write_text("import numpy\nVALUES = numpy.random.permutation([1, 4, 7] * 5)")


def start(*arguments):
    return subprocess.Popen([*RUN, *arguments], text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def output_of(process, code=0):
    output, _ = process.communicate(timeout=PATIENCE)
    assert process.returncode == code, output
    return output


WITH_ADAM = """
import torch, p2pfl
model = torch.nn.Linear(2, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
with p2pfl.join(model=model) as federation:
    for round in federation:
        for _ in range(10):
            is_owner = federation.output.parent.name.endswith("0")
            model.weight.grad = torch.tensor([[1.0, -1.0 if is_owner else 0.01]])
            optimizer.step()
"""


@pytest.mark.timeout(600)
@pytest.mark.parametrize("options", [(), ("--set", "training.share_moments=false")])
def test_with_adam_one_strong_gradient_outweighs_two_faint_ones_unless_moments_stay_local(options):
    Path("train.py").write_text(WITH_ADAM)
    output_of(start("--peers", "3", "--rounds", "3", "--run", "trial", *options))
    assert ("share_moments = true" in Path("trial/job.toml").read_text()) == (not options)
    weight = load_file("trial/model.safetensors")["weight"][0, 1]
    assert weight == pytest.approx(-0.1, abs=1e-4) if options else weight > 0


def has_descendants():
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if int(process.name) != os.getpid() and (process / "cwd").readlink() == Path.cwd():
                return True
    return False


def until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def test_a_script_goes_from_a_trial_to_real_members(p2pfl, tmp_path):
    options = ["--peers", "3", "--rounds", "2", "--alpha", "1e-6", "--weighted", "--run", "trial"]
    output = output_of(start(*options, "--", "--debug"))
    result = json.loads(Path("trial/comparison.json").read_text())
    losses = {mode: metrics["loss"]["values"] for mode, metrics in result["metrics"].items()}
    assert losses["centralized"] == pytest.approx([6 + error**2 for error in (4, 2, 1)])
    assert losses["federated"] == pytest.approx(losses["centralized"], rel=1e-4)
    assert losses["local-only"][-1] == pytest.approx(7 + 6 * 0.75**2)
    assert result["clip_norm"] == 14, "the largest update is 3.5 in each of four weights"
    assert Path("last.txt").read_text() == "federated-0 ['--debug']"
    assert "Several copies wrote last.txt. It now has the federated model" in output
    assert not result["warnings"]

    with Living(make_consortium(tmp_path, BANKS[:3])) as living:
        living.start()
        proposed = p2pfl.well("propose", "bank-a", "--like", "trial", "--weighted", "20")
        assert "--set training.clip_norm=14; " in proposed
        (job,) = living["bank-a"].jobs()
        living.job("bank-b", job)
        assert "p2pfl approve bank-b" in p2pfl.fault("run", "train.py", "--config", "bank-b")
        with pytest.warns(UserWarning, match="weights may be as small"):
            living.approve(job)
        for script in [start("--config", name) for name in BANKS[:3]]:
            assert "after round 2 of 2: loss 7.000" in output_of(script)
        assert p2pfl("export", "bank-a", "model.safetensors", "--job", job.id).code == 0
    assert load_file("model.safetensors")["w"] == pytest.approx([3] * 4, rel=1e-4)


def test_a_trial_gossips_on_the_graph_in_a_file_under_sm4():
    Path("links.csv").write_text("source,target\na,b\nb,c\nc,d\nd,e\ne,a")
    output = output_of(start("--topology", "links.csv", "--suite", "sm4", "--rounds", "4", "--run", "trial"))
    assert "starting 5 peers with secure aggregation, cipher suite sm4" in output
    result = json.loads(Path("trial/comparison.json").read_text())
    assert ["a", "e"] in result["graph"]["edges"]
    distances = result["graph"]["distances"]["federated"]["values"]
    assert distances[-1] < 0.01 < max(distances)
    saved = load_file("trial/model.safetensors")["w"][0]
    assert result["metrics"]["federated"]["loss"]["last"] == pytest.approx(6 + (saved - 4) ** 2, rel=1e-3)


ADAPTER = """
import torch, p2pfl
model = torch.nn.ModuleDict({"base": torch.nn.Linear(2048, 2048).requires_grad_(False), "head": torch.nn.Linear(2, 2)})
model["tied"] = model["head"]
model.register_buffer("mask", torch.eye(3))
model.register_buffer("seen", torch.zeros(1))
with p2pfl.join(model=model) as federation:
    for round in federation:
        model["head"].weight.data += 0.1
        model.seen += round
"""


def test_constants_are_stored_twice_at_most_and_named_in_the_job(tmp_path):
    Path("train.py").write_text(ADAPTER)
    assert "does not change mask" in output_of(start("--peers", "3", "--rounds", "2", "--run", "trial"))
    sizes = {path.stat().st_ino: path.stat().st_size for path in Path("trial").rglob("*")}
    first, last = load_file("trial/start.safetensors"), load_file("trial/model.safetensors")
    assert sum(sizes.values()) < 2.1 * first["base.weight"].nbytes
    assert (last["base.weight"] == first["base.weight"]).all()
    assert last["head.weight"] == pytest.approx(first["head.weight"] + 0.2, abs=1e-5)
    make_consortium(tmp_path, BANKS[:3])
    model = Consortium("bank-a").propose(like="trial").terms().charter.model
    assert (model.constant, model.parameters) == (("mask",), 7)


def test_an_error_shows_its_own_traceback_once_and_ends_all():
    output = output_of(start("--peers", "3", "--", "fail"), code=1)
    assert output.count("Traceback") == output.count("KeyError: 'mine'") == output.count("  File ") == 1
    until(lambda: not has_descendants())


@pytest.mark.parametrize(("how", "code"), [(signal.SIGINT, 130), (signal.SIGKILL, -9)])
def test_no_process_outlives_the_command(how, code):
    trial = start("--peers", "3", "--", "hang")
    until(lambda: Path("hangs").exists() or trial.poll() is not None)
    assert has_descendants()
    trial.send_signal(how)
    assert "Traceback" not in output_of(trial, code)
    until(lambda: not has_descendants())


SITES = """
import sys
import numpy as np
import p2pfl

values = p2pfl.partition(np.array({"n": [1.0] * 2, "s": [4.0] * 3, "e": [7.0] * 5, "w": [2.0]}[sys.argv[1]]))
total = p2pfl.secure_sum({"count": len(values)})
model = {"w": np.zeros(1, np.float32)}

def evaluate(model):
    return {"mse": np.mean((model["w"][0] - values) ** 2), "examples": len(values)}

with p2pfl.join(model=model, evaluate=evaluate) as federation:
    for round in federation:
        model["w"] += values.mean() / 2
(federation.output / "count").write_text(str(total["count"]))
"""


def test_weighted_sites_stop_at_the_model_that_is_best_over_all_examples():
    Path("train.py").write_text(SITES)
    stopping = ["--set", "training.monitor=mse", "--set", "training.patience=2"]
    output_of(start("--sites", "n,s,e", "--weighted", *stopping, "--run", "trial", "--", "{site}"))
    result = json.loads(Path("trial/comparison.json").read_text())
    assert (result["best_round"], result["shared"]["mse"]["rounds"]) == (2, [0, 1, 2, 3, 4])
    assert load_file("trial/model.safetensors")["w"] == pytest.approx(4.9, rel=1e-3)
    assert result["shared"]["mse"]["last"] == pytest.approx(29.5 - 4.9**2, rel=1e-3)
    of_site = {row: metrics["mse"]["last"] for row, metrics in result["sites"]["n"].items()}
    assert of_site == {"local-only": 0, "federated": pytest.approx(3.9**2, rel=1e-3)}
    assert result["warnings"] == [], "two examples reject nothing"
    assert any("n: the model is little or no better than the initial one" in note for note in result["notes"])


def test_sites_on_a_ring_pool_their_statistics():
    Path("train.py").write_text(SITES)
    options = ["--sites", "n,s,e,w", "--topology", "ring", "--rounds", "2", "--run", "trial"]
    output_of(start(*options, "--", "{site}"))
    assert "add --share-metrics" in Path("trial/comparison.json").read_text()
    assert [Path(f"trial/{row}-s/output/count").read_text() for row in ("local-only", "federated")] == ["3", "11"]


OF_SITES = """
import sys
from pathlib import Path
import numpy as np
from sklearn.preprocessing import StandardScaler
import p2pfl

mean = {"north": 1.0, "south": 4.0, "east": 10.0}[sys.argv[1]]
if "scaler" in sys.argv:
    scaler = StandardScaler().fit(np.arange(30.0).reshape(10, 3) * mean)
model = {"w": np.zeros((3, 1), np.float32)}
evaluate = lambda model: {"mae": abs(model["w"].mean() - 7)}
with p2pfl.join(model=model, examples=int(mean), evaluate=evaluate) as federation:
    for round in federation:
        (federation.output / f"round-{round}").touch()
        model["w"] += (mean - model["w"]) / 2
"""
SITES = ("--sites", "north,south,east", "--rounds", "3", "--run", "trial")


def test_a_trial_without_baselines_trains_the_same_federation_and_writes_the_same_job():
    Path("train.py").write_text(OF_SITES)
    output_of(start(*SITES[:-1], "whole", "--weighted", "--", "{site}"))
    output = output_of(start(*SITES, "--no-baselines", "--weighted", "--", "{site}"))
    assert "p2pfl propose FOLDER --like trial" in output
    assert not any(Path("trial").glob("local-only-[se]*/output/round-*"))
    assert list(json.loads(Path("trial/comparison.json").read_text())["sites"]["east"]) == ["federated"]
    short, whole = (load_file(f"{name}/model.safetensors")["w"] for name in ("trial", "whole"))
    assert short == pytest.approx(whole)
    job, whole_job = (tomllib.loads(Path(name, "job.toml").read_text()) for name in ("trial", "whole"))
    del whole_job["hints"]
    assert job == whole_job


def test_a_trial_without_baselines_knows_what_only_its_first_copy_has_used():
    prepare = 'if not os.path.exists("cache.csv"): open("cache.csv", "w").write(open("recipe.txt").read())'
    Path("train.py").write_text(f"import os\n{prepare}\n{OF_SITES}")
    Path("recipe.txt").write_text("rows")
    output_of(start(*SITES[2:], "--peers", "3", "--no-baselines", "--", "north"))
    origin = json.loads(Path("trial/script-origin.json").read_text())
    assert (origin["written"], list(origin["others"])) == (["cache.csv"], ["recipe.txt"])


def test_a_stop_for_a_sites_own_scaler_comes_before_its_baseline_trains():
    Path("train.py").write_text(OF_SITES)
    assert "--allow local-inputs" in output_of(start(*SITES, "--weighted", "--", "{site}", "scaler"), code=2)
    assert not any(Path().glob("trial*/local-only-[se]*/output/round-*"))
    output_of(start(*SITES, "--allow", "local-inputs", "--", "{site}", "scaler"))
    assert Path("trial/local-only-east/output/round-2").exists()
    assert not Path("trial/joining").exists()
