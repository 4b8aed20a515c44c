"""The example scripts of all releases from 0.3.0 on train unchanged."""

import os
import re
import runpy
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from p2pfl.trial.local_federation import free_ports
from tests.environments import python_with
from tests.models.joining import BANKS, banks, banks_from_file
from tests.script.stand_in import StandIn

EXAMPLES = Path(__file__).parent / "c95508f" / "examples"


def last_accuracy(printed):
    return float(re.findall(r"accuracy (\d\.\d+)", printed)[-1])


def test_a_loop_trains_with_a_stand_in_for_its_peer(capsys):
    example = runpy.run_path(str(EXAMPLES / "joined.py"))
    torch.manual_seed(0)
    with StandIn(example["network"](), 3).as_peer() as peer:
        example["main"](0)
    assert len(peer.answers) == 3
    assert last_accuracy(capsys.readouterr().out) > 0.7


def test_the_library_can_be_imported_from_its_former_place():
    from p2pfl.node.script.sharing.statistics import secure_sum

    import p2pfl
    from p2pfl.node.script import joined

    assert (joined.Joined, secure_sum) == (p2pfl.Joined, p2pfl.secure_sum)
    with pytest.raises(ModuleNotFoundError):
        import p2pfl.node.script.nothing


def run_together(folder, commands):
    """Return what each command has printed."""
    path = os.pathsep.join([str(EXAMPLES), str(folder), os.environ.get("PYTHONPATH", "")])
    variables = os.environ | {"KERAS_BACKEND": "jax", "PYTHONPATH": path}
    with ExitStack() as stack:
        processes = []
        for command in commands:
            process = subprocess.Popen(command, cwd=folder, env=variables, stdout=subprocess.PIPE, text=True)
            processes.append(stack.enter_context(process))
            stack.callback(process.terminate)
        printed = [process.communicate()[0] for process in processes]
    assert [process.returncode for process in processes] == [0] * len(commands)
    return printed


def verify_one_good_model(printed):
    accuracies = [last_accuracy(text) for text in printed]
    assert min(accuracies) == max(accuracies) > 0.7


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("example", "model", "environment"),
    [
        ("with_numpy", "network", None),
        ("with_lightning", "Digits", None),
        ("flax_joined", "network", "jax"),
        ("keras_joined", "network", "jax"),
        ("flower_joined", "network", "flwr"),
    ],
)
def test_three_members_run_an_example(example, model, environment, tmp_path):
    python = sys.executable if environment is None else python_with(environment)
    save = f"import p2pfl, {example}; p2pfl.save_model({example}.{model}(), 'start.safetensors')"
    run_together(tmp_path, [[python, "-c", save]])
    banks_from_file(tmp_path, rounds=8)
    verify_one_good_model(run_together(tmp_path, [[python, EXAMPLES / f"{example}.py", index] for index in "012"]))


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_two_ranks_train_beside_two_loops(tmp_path):
    (tmp_path / "plain.py").write_text("from joined import network\n")  # with_ranks.py imports it.
    banks(tmp_path, runpy.run_path(str(EXAMPLES / "joined.py"))["network"](), rounds=6)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
    ranks = [*torchrun, f"--master-port={free_ports(1)[0]}", EXAMPLES / "with_ranks.py", "0"]
    loops = [[sys.executable, EXAMPLES / "joined.py", index] for index in "12"]
    verify_one_good_model(run_together(tmp_path, [ranks, *loops]))


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_three_of_hugging_faces_trainers_end_with_one_model(tmp_path):
    import transformers

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "good", "bad"]
    tokenizer = transformers.BertTokenizer(vocab={word: index for index, word in enumerate(words)})
    tokenizer.save_pretrained(tmp_path / "tiny")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=len(words), **sizes))
    model.save_pretrained(tmp_path / "tiny")
    banks(tmp_path, model)
    for name, count in zip(BANKS, (20, 25, 35), strict=True):
        (tmp_path / f"{name}.csv").write_text("text,label\n" + "good,1\nbad,0\n" * count)
    run_together(tmp_path, [[sys.executable, EXAMPLES / "with_trainer.py", f"{name}.csv", "tiny"] for name in BANKS])
    first, *others = (load_file(tmp_path / f"{name}-output" / "model.safetensors") for name in BANKS)
    torch.testing.assert_close(others, [first, first], rtol=0, atol=0)
    assert not torch.equal(first["classifier.weight"], model.classifier.weight)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_script_of_release_0_4_runs_as_a_trial(tmp_path):
    script = Path(__file__).parent / "85447b2b" / "examples" / "train.py"
    run_together(tmp_path, [[sys.executable, "-m", "p2pfl", "run", script, "--rounds", "3", "--run", "trial"]])
    first, *others = (torch.load(path)["4.weight"] for path in tmp_path.glob("trial/**/federated*/**/digits.pt"))
    assert len(others) >= 2
    assert all(torch.equal(first, other) for other in others)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("example", "options"), [("train.py", []), ("private.py", ["--epsilon", "3"])])
@pytest.mark.parametrize("commit", ["282977f9", "cda3dfa4", "297df3dc", "0e57cc2b", "51199546"])
def test_the_scripts_of_later_releases_run_as_trials(commit, example, options, tmp_path):
    script = Path(__file__).parent / commit / "examples" / example
    run_together(tmp_path, [[sys.executable, "-m", "p2pfl", "run", script, "--peers", "3", "--run", "trial", *options]])
    first, *others = map(torch.load, tmp_path.glob("trial/federated-*/output/digits.pt"))
    torch.testing.assert_close(others, [first, first], rtol=0, atol=0)
