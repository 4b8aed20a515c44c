"""The examples with ranks and trainers, run as users run them, with real peers. All members end with the same bits."""

import csv
import re
import runpy
import subprocess
import sys
from contextlib import ExitStack

import pytest
import torch
from safetensors.torch import load_file

from tests.living import free_ports
from tests.models.joining import LOOPS, banks

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

SAVING = """
import os, runpy, sys, torch, p2pfl
from p2pfl.script import joined
from p2pfl.script.model.shards import whole

def saving(lifetime, folder, model, *arguments, **options):
    @lifetime.contexts.callback
    def save():
        state = {key.removeprefix("module."): whole(value) for key, value in model.state_dict().items()}
        torch.save(state, f"{folder}-rank-{os.environ.get('RANK', 0)}.pt")

    return open_session(lifetime, folder, model, *arguments, **options)

open_session, joined.open_session = joined.open_session, saving
sys.argv.pop(0)
sys.path.insert(0, os.path.dirname(sys.argv[0]))
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Runs an example, and saves the model that each of its processes has in memory after `p2pfl.join`."""


def run_all(path, commands):
    """Run each command, a pair of a folder and arguments of Python. Return what each has printed."""
    (path / "saving.py").write_text(SAVING)
    with ExitStack() as stack:
        processes = []
        for folder, arguments in commands:
            command = [sys.executable, *map(str, arguments)]
            processes.append(
                stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True))
            )
            stack.callback(processes[-1].terminate)
        printed = [process.communicate()[0] for process in processes]
    assert [process.returncode for process in processes] == [0] * len(commands)
    return printed


def torchrun(port, nodes, ranks, node=0):
    where = ["--master-addr=127.0.0.1", f"--master-port={port}"]
    return [
        "-m",
        "torch.distributed.run",
        f"--nnodes={nodes}",
        f"--nproc-per-node={ranks}",
        f"--node-rank={node}",
        *where,
    ]


def verify_same_models(path, count):
    last_average = load_file(path / "bank-0" / "run" / "model.safetensors")
    averaged = {name: tensor for name, tensor in last_average.items() if tensor.is_floating_point()}
    files = sorted(path.rglob("bank-*.pt"))
    assert len(files) == count
    for file in files:
        state = torch.load(file)
        torch.testing.assert_close({name: state[name] for name in averaged}, averaged, rtol=0, atol=0)


def test_replicas_on_two_nodes_and_shards_train_beside_a_plain_script(tmp_path):
    banks(tmp_path, runpy.run_path(str(LOOPS / "plain.py"))["network"](), rounds=6)
    second_node = tmp_path / "second node"  # It does not have the member's folder.
    second_node.mkdir()
    port, other_port = free_ports(2)
    example = [tmp_path / "saving.py", LOOPS / "with_ranks.py"]
    printed = run_all(
        tmp_path,
        [
            (tmp_path, [*torchrun(port, 2, 1), *example, 0]),
            (second_node, [*torchrun(port, 2, 1, node=1), *example, 0]),
            (tmp_path, [*torchrun(other_port, 1, 2), *example, 1, "shard"]),
            (tmp_path, ["saving.py", LOOPS / "joined.py", 2]),
        ],
    )
    verify_same_models(tmp_path, 5)
    assert float(re.search(r"accuracy (0\.\d{3})", printed[1])[1]) > 0.8


def test_lightning_on_two_ranks_trains_beside_lightning_and_a_plain_script(tmp_path):
    pytest.importorskip("lightning")
    model = runpy.run_path(str(LOOPS / "with_lightning.py"))["Digits"]()
    folders = banks(tmp_path, model, rounds=4)
    on_ranks = (LOOPS / "with_lightning.py").read_text().replace("max_epochs=8,", "max_epochs=8, devices=2,")
    (tmp_path / "on_ranks.py").write_text(on_ranks)
    (tmp_path / "plain.py").write_text(
        PLAIN.format(f"runpy.run_path({str(LOOPS / 'with_lightning.py')!r})['Digits']()")
    )
    run_all(
        tmp_path,
        [
            (tmp_path, ["saving.py", LOOPS / "with_lightning.py", 0]),
            (tmp_path, [*torchrun(*free_ports(1), 1, 2), "saving.py", "on_ranks.py", 1]),
            (tmp_path, ["saving.py", "plain.py", folders[2].name]),
        ],
    )
    verify_same_models(tmp_path, 4)


PLAIN = """
import runpy, sys, p2pfl
model = {}
with p2pfl.join(sys.argv[1], model) as federation:
    for _ in federation:
        for parameter in model.parameters():
            parameter.data *= 0.999
"""


def test_hugging_faces_text_classification_trains_beside_a_plain_script(tmp_path):
    transformers = pytest.importorskip("transformers")
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "film", "good", "bad"]
    transformers.BertTokenizer(vocab={word: index for index, word in enumerate(words)}).save_pretrained(
        tmp_path / "tiny"
    )
    config = transformers.BertConfig(
        vocab_size=len(words), hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2
    )
    model = transformers.BertForSequenceClassification(config)
    model.save_pretrained(tmp_path / "tiny")
    banks(tmp_path, model, rounds=3)
    for name, count in (("bank-0", 20), ("bank-1", 35)):
        with (tmp_path / f"{name}.csv").open("w", newline="") as file:
            csv.writer(file).writerows([("text", "label"), *[("a good film", 1), ("bad", 0)] * count])
    load = "__import__('transformers').AutoModelForSequenceClassification.from_pretrained('tiny')"
    (tmp_path / "plain.py").write_text(PLAIN.format(load))
    commands = [["saving.py", LOOPS / "with_trainer.py", f"bank-{index}.csv", "tiny"] for index in (0, 1)]
    run_all(tmp_path, [(tmp_path, command) for command in (*commands, ["saving.py", "plain.py", "bank-2"])])
    verify_same_models(tmp_path, 3)
    saved = load_file(tmp_path / "bank-1-output" / "model.safetensors")["classifier.weight"]
    assert torch.equal(saved, torch.load(tmp_path / "bank-2-rank-0.pt")["classifier.weight"])
    assert not torch.equal(saved, model.classifier.weight * 0.999**3)
