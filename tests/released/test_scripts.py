"""The example programs of the last release run unchanged."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest
import torch
from safetensors.torch import load_file

from tests.models.joining import BANKS, banks, banks_from_file
from tests.released.folders import LAST_RELEASE

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

EXAMPLES = LAST_RELEASE / "examples"
LOOPS = EXAMPLES / "loops"
TRIAL = [sys.executable, "-m", "p2pfl", "run", "--run", "trial"]


def run_together(folder, commands):
    """Return what each command has printed."""
    path = os.pathsep.join([str(LOOPS), str(folder), os.environ.get("PYTHONPATH", "")])
    variables = os.environ | {"PYTHONPATH": path}
    with ExitStack() as stack:
        processes = []
        for command in commands:
            process = subprocess.Popen(command, cwd=folder, env=variables, stdout=subprocess.PIPE, text=True)
            processes.append(stack.enter_context(process))
            stack.callback(process.terminate)
        printed = [process.communicate()[0] for process in processes]
    assert [process.returncode for process in processes] == [0] * len(commands)
    return printed


def verify_equal_files(folder, name):
    first, *others = map(torch.load, folder.glob(f"trial/federated-*/output/{name}"))
    torch.testing.assert_close(others, [first, first], rtol=0, atol=0)


def test_three_of_lightnings_trainers_end_with_one_good_model(tmp_path):
    save = "import p2pfl, with_lightning; p2pfl.save_model(with_lightning.Digits(), 'start.safetensors')"
    run_together(tmp_path, [[sys.executable, "-c", save]])
    banks_from_file(tmp_path, rounds=8)
    printed = run_together(tmp_path, [[sys.executable, LOOPS / "with_lightning.py", index] for index in "012"])
    accuracies = [float(re.findall(r"accuracy (\d\.\d+)", text)[-1]) for text in printed]
    assert min(accuracies) == max(accuracies) > 0.7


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
    run_together(tmp_path, [[sys.executable, LOOPS / "with_trainer.py", f"{name}.csv", "tiny"] for name in BANKS])
    first, *others = (load_file(tmp_path / f"{name}-output" / "model.safetensors") for name in BANKS)
    torch.testing.assert_close(others, [first, first], rtol=0, atol=0)
    assert not torch.equal(first["classifier.weight"], model.classifier.weight)


@pytest.mark.parametrize(
    ("example", "options"),
    [
        ("train.py", []),
        ("private.py", ["--epsilon", "3"]),
        ("train.py", ["--set", "training.algorithm=noloco.py:NoLoCo"]),
    ],
    ids=["plain", "private", "own algorithm"],
)
def test_a_script_runs_as_a_trial(example, options, tmp_path):
    shutil.copy(EXAMPLES / "own" / "noloco.py", tmp_path)
    run_together(tmp_path, [[*TRIAL, EXAMPLES / example, "--peers", "3", *options]])
    verify_equal_files(tmp_path, "digits.pt")


def test_the_banks_fit_their_inputs_and_train(tmp_path):
    run_together(tmp_path, [[sys.executable, "-m", "p2pfl.demo.banks"]])
    script = EXAMPLES / "readme" / "loans.py"
    run_together(tmp_path, [[*TRIAL, script, "--sites", "north,south,east", "--", "{site}.csv"]])
    verify_equal_files(tmp_path, "model.pt")


def test_the_hospitals_fit_their_inputs_and_train(tmp_path):
    run_together(tmp_path, [[sys.executable, EXAMPLES / "study" / "make_sites.py"]])
    script = EXAMPLES / "study" / "train.py"
    run_together(tmp_path, [[*TRIAL, script, "--sites", "north,south,east", "--rounds", "30", "--", "{site}.csv"]])
    verify_equal_files(tmp_path, "model.pt")


def test_a_loop_task_runs_in_the_simulator(tmp_path):
    settings = ["--set", f"data.task={LOOPS / 'gan.py'}:Gan", "--set", "training.rounds=2", "--set", "peers=4"]
    (tmp_path / "gan.toml").write_text('engine = "simnet"')
    run_together(tmp_path, [[sys.executable, "-m", "p2pfl", "simulate", "gan.toml", *settings]])
    assert list(tmp_path.glob("**/summary.json"))
