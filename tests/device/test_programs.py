"""Programs that are written for GPUs run unchanged among real peers, which end with the same bits."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import p2pfl
from p2pfl.core.charter import ConsortiumCharter
from tests.device.chosen import DEVICE, needs_cuda
from tests.living import Living, make_consortium

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PROGRAMS = Path(__file__).with_name("programs")
FIRST_GPU = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
PATHS = os.pathsep.join([str(PROGRAMS.parents[2]), *filter(None, [os.environ.get("PYTHONPATH")])])
RUN = [sys.executable, "-m", "p2pfl", "run"]


def trial(folder, program, *options, gpus=FIRST_GPU):
    """Return the comparison of a trial that has succeeded."""
    name, *arguments = program.split()
    command = [*RUN, PROGRAMS / f"{name}.py", "--run", "trial", "--peers", "3", *options, "--", *arguments]
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": gpus, "PYTHONPATH": PATHS}
    ended = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert not ended.returncode, ended.stdout + ended.stderr
    checksums = [each.read_text() for each in folder.glob("*.bits")]
    assert checksums == checksums[:1] * 3
    return json.loads((folder / "trial/comparison.json").read_text())


def on_cuda(*programs):
    return [pytest.param(each, marks=needs_cuda) for each in programs]


@pytest.mark.parametrize(
    "program",
    [
        *("fast_loop amp", "fast_loop default"),
        *on_cuda("fast_loop compiled", "fast_loop graph", "trainers lightning", "trainers trainer"),
        *on_cuda("sharded ddp", "sharded fsdp", "sharded offload"),
    ],
)
def test_a_program_learns_without_a_warning(tmp_path, program):
    result = trial(tmp_path, program, "--alpha", "100")
    (accuracy,) = (each for name, each in result["metrics"]["federated"].items() if name.endswith("accuracy"))
    assert accuracy["last"] > 0.85
    assert not result["warnings"]


@pytest.mark.parametrize("kind", ["attention", *on_cuda("conv", "half", "lstm")])
def test_dp_sgd_isolates_each_row_of_a_model_in_low_precision(tmp_path, kind):
    terms = ["--rounds", "2", "--epsilon", "8", "--set", "training.local_steps=2"]
    result = trial(tmp_path, f"private_layers {kind}", *terms)
    for fault in ("keeps state", "another gradient", "add nothing", "noise alone", "no plain mean"):
        assert fault not in str(result["warnings"])
        assert all(fault not in log.read_text() for log in tmp_path.glob("trial/*/log.txt"))


@needs_cuda
def test_the_rounds_take_no_memory_beside_the_scripts(tmp_path):
    trial(tmp_path, "memory")


@needs_cuda
def test_each_copy_finds_a_gpu_although_the_list_names_one_too_many(tmp_path):
    trial(tmp_path, "fast_loop default", gpus=f"{FIRST_GPU},99")


def test_members_on_the_cpu_and_the_device_end_with_the_same_bits_after_kills(tmp_path):
    """One member stays on the CPU, one comes back on the device, and one moves there."""
    starts = {"a": ["cpu"], "b": ["device killed", "device"], "c": ["cpu killed", "device"]}
    homes = make_consortium(tmp_path, tuple(starts), ConsortiumCharter(name="banks"))
    p2pfl.save_model(torch.nn.Linear(8, 2), tmp_path / "start.safetensors")
    with Living(homes, {}) as living, ExitStack() as cleanup:

        def command(*words):
            subprocess.run([*RUN[:-1], *words], check=True)

        def start(name):
            arguments = [str(list(starts).index(name)), *starts[name].pop(0).split()]
            words = [*RUN, PROGRAMS / "member.py", "--config", ".", "--job", job.id, "--", *arguments]
            script = subprocess.Popen(words, cwd=homes[name], env=os.environ | {"PYTHONPATH": PATHS})
            cleanup.enter_context(script)
            cleanup.callback(script.terminate)
            return script

        def have_ended():
            for name, script in scripts.items():
                if script.poll():
                    assert starts[name], f"the script of {name} has failed"
                    scripts[name] = start(name)
            return all(each.returncode == 0 for each in scripts.values())

        proposer = living.start()["a"]
        command("propose", homes["a"], "--start", tmp_path / "start.safetensors", "--rounds", "5")
        (job,) = proposer.jobs()
        for name in "bc":
            command("approve", homes[name], living.job(name, job).id, "--yes")
        scripts = {name: start(name) for name in starts}
        living.until(have_ended, "the scripts have ended")
        assert living.finish(job).state == "done"
        command("export", homes["a"], tmp_path / "model.safetensors")

    assert not any(starts.values())
    for name, home in homes.items():
        trained = torch.load(home / "trained.pt")
        assert trained["weight"].device.type == ("cpu" if name == "a" else DEVICE.type)
        exported = load_file(tmp_path / "model.safetensors")
        torch.testing.assert_close(dict(trained), exported, rtol=0, atol=0, check_device=False)
