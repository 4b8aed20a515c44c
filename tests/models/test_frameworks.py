"""Scripts of JAX, Keras and Flower, each in an environment of its own, and beside members that use torch."""

import difflib
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import Queue

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import LinkChanged
from p2pfl.learning.starting_point import start_from
from p2pfl.learning.tasks.script import Script
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceReader
from p2pfl.node.disk.warnings_file import read_warnings
from tests.docs.handbook import wait_until
from tests.environments import ROOT, python_with
from tests.living import make_consortium
from tests.models.joining import BANKS, banks
from tests.models.members import EXAMPLES

FRAMEWORKS = EXAMPLES / "frameworks"
SAVE = "import p2pfl, {example} as example; p2pfl.save_model(example.network(), 'start.safetensors')"
TRAIN = """
import sys, p2pfl, {example} as example
p2pfl.save_model(example.main(0), "end.safetensors")
print("has torch:", "torch" in sys.modules)
"""


@pytest.mark.parametrize("framework", ["flax", "keras"])
def test_a_quickstart_joins_with_at_most_five_changed_lines(framework):
    alone, joined = (
        [line.strip() for line in (FRAMEWORKS / f"{framework}_{how}.py").read_text().splitlines()[1:]]
        for how in ("alone", "joined")
    )
    assert 0 < len([line for line in difflib.ndiff(alone, joined) if line.startswith("+ ") and line[2:]]) <= 5


def output_of(environment, backend, folder, *arguments):
    python = sys.executable if environment is None else python_with(environment)
    variables = os.environ | {"KERAS_BACKEND": backend, "PYTHONPATH": str(FRAMEWORKS)}
    ended = subprocess.run([python, *arguments], cwd=folder, env=variables, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("cases", "environment", "backend"),
    [
        ("jax", "jax", ""),
        ("keras", "jax", "jax"),
        ("keras", "jax", "torch"),
        ("keras", "tensorflow", "tensorflow"),
        ("flower", "flwr", ""),
    ],
)
def test_the_cases_of_a_framework(cases, environment, backend):
    file = Path(__file__).with_name(f"{cases}_cases.py")
    # Other packages' warnings are not ours to mend.
    output_of(environment, backend, ROOT, "-m", "pytest", "-q", "--tb=short", "--timeout=900", "-Wdefault", file)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("test", "environment"),
    [
        ("test_outer_step.py::test_arrays_get_the_start_wherever_a_script_fetches_them", "jax"),
        ("test_trial.py::test_each_copy_of_a_flower_app_gets_its_partition", "flwr"),
    ],
)
def test_cases_that_our_environment_skips(test, environment):
    options = ("-q", "--tb=short", "-Wdefault", "-m", "long or not long")
    printed = output_of(environment, "", ROOT, "-m", "pytest", *options, f"tests/script/{test}")
    assert "skipped" not in printed.splitlines()[-1]


def torch_member(folder):
    """Take part with a torch module that has the charter's tensors. Its training only shifts them a little."""
    task = Script()
    start_from(task, folder / "initial.safetensors")
    model = task.model()
    with p2pfl.join(folder, model, compare_code=False) as federation:
        for _ in federation:
            for parameter in model.parameters():
                parameter.data += 1e-4
    return model.state_dict()


@pytest.mark.long
@pytest.mark.timeout(1800)
# The members with torch hardly train, so they are rightly told that the first average is far away.
@pytest.mark.filterwarnings("ignore:.*beyond this member's norm bound")
@pytest.mark.parametrize(
    ("example", "environment", "backend"),
    [
        ("with_numpy", None, ""),
        ("flax_joined", "jax", ""),
        ("keras_joined", "jax", "jax"),
        ("keras_joined", "jax", "torch"),
        ("keras_joined", "tensorflow", "tensorflow"),
        ("flower_joined", "flwr", ""),
    ],
)
def test_an_example_ends_with_the_same_bits_as_members_with_torch(tmp_path, example, environment, backend):
    output_of(environment, backend, tmp_path, "-c", SAVE.format(example=example))
    terms = {"training": {"rounds": 6}}
    charter = draft_charter(tmp_path / "draft", "banks", "script", terms, start=tmp_path / "start.safetensors")
    folders = list(make_consortium(tmp_path, BANKS, charter).values())
    for folder in folders:
        (folder / charter.model.file).write_bytes((tmp_path / "draft" / charter.model.file).read_bytes())
    with ThreadPoolExecutor() as threads:
        others = threads.map(torch_member, folders[1:])
        printed = output_of(environment, backend, tmp_path, "-c", TRAIN.format(example=example))
    assert float(re.findall(r"accuracy (\S+)", printed)[-1]) > 0.7
    assert f"has torch: {backend == 'torch' or environment == 'flwr'}" in printed
    last = load_file(tmp_path / "end.safetensors")
    if environment == "flwr":  # Its model keeps the site's own statistics of batch norm if they happen to lead.
        run = folders[0] / "run"
        own, result = load_file(run / "batch-norm" / "latest.safetensors"), load_file(run / "model.safetensors")
        statistics = [name for name in last if "running_" in name]
        if all(name in own and torch.equal(last[name], own[name]) for name in statistics):
            last |= {name: result[name] for name in statistics}
    averaged = {name: tensor for name, tensor in last.items() if tensor.is_floating_point()}
    assert averaged
    for other in others:
        for name, tensor in averaged.items():
            assert np.array_equal(raw_of(tensor).data, raw_of(other[name]).data), name


def has_a_link(folder):
    events = (entry.event for entry in TraceReader(folder / "run" / TRACE_FILE).read_new())
    return any(isinstance(event, LinkChanged) and event.up for event in events)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_member_with_another_order_of_classes_is_refused_and_the_others_wait_for_it(tmp_path):
    folders = banks(tmp_path, torch.nn.Linear(1, 1))
    refused_rounds, their_rounds = Queue(), Queue()

    def member(folder, classes, rounds):
        model = torch.nn.Linear(1, 1)
        with p2pfl.join(folder, model, same={"classes": classes}) as federation:
            for number in federation:
                rounds.put(number)
                model.bias.data += 0.1
        return model.bias.item()

    with pytest.warns(UserWarning, match=r"same\['classes'\] differs at bank-0"), ThreadPoolExecutor() as threads:
        others = [threads.submit(member, folder, ["cat", "dog"], their_rounds) for folder in folders[1:]]
        # If the refused member left before these two had met, they would wait for it until `deadlines.start` is over.
        wait_until(lambda: all(map(has_a_link, folders[1:])))
        with pytest.raises(InvalidConfig, match=r"same\['classes'\] differs from that of bank-1, bank-2"):
            member(folders[0], ["dog", "cat"], refused_rounds)
        for _ in others:  # They compare just before their first round, and would else see only the corrected value.
            their_rounds.get(timeout=120)
        assert member(folders[0], ["cat", "dog"], Queue()) == others[0].result() == others[1].result()
    assert refused_rounds.empty()
    assert not any("same[" in line for line in read_warnings(folders[1] / "run"))  # The difference is settled.
