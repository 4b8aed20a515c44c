"""examples/lora.py: four organizations fine-tune adapters together, and each gets further than alone."""

from pathlib import Path
from pydoc_data.topics import topics

import pytest
import torch

from p2pfl.demo.run import prepare_demo, run_demo
from p2pfl.demo.settings import DemoSettings
from p2pfl.learning.constants import store_constants
from p2pfl.learning.task import load_task, make_model, read_data
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import layout
from p2pfl.report.write import report

EXAMPLES = Path(__file__).parents[1] / "examples"
PRETRAINED = "distilbert/distilgpt2"


@pytest.fixture(autouse=True)
def peft():
    pytest.importorskip("peft")  # Not at the top: each process that collects tests would take seconds for it.


@pytest.mark.long
def test_only_adapters_are_in_the_vector_and_they_learn():
    task = load_task("lora.py:Adapters", EXAMPLES).task
    torch.manual_seed(0)
    model = make_model(task)
    store_constants(task, model, ())
    names = layout(make_model(task)).names
    assert names
    assert all("lora_" in name for name in names)
    trainer = Trainer(task, read_data(task, {"peers": 40}), local_steps=20, batch_size=16, clip_norm=0.0, seed=0)
    start = trainer.start()
    assert len(start) < 0.5 * sum(parameter.numel() for parameter in model.parameters())
    before, after = trainer.evaluate(start), trainer.evaluate(trainer.train(start, 0).vector)
    assert after["loss"] < before["loss"] - 0.1
    assert after["perplexity"] == pytest.approx(torch.tensor(after["loss"]).exp().item())


class Silent:
    """Shows nothing of a run."""

    def update(self, new):
        pass

    def tell(self, name, text, mark):
        pass


def verify_gain(tmp_path, task, characters, **settings):
    """Let four peers train together, each on its part of a text, and compare with what each reaches alone."""
    text = "".join(topic for _, topic in sorted(topics.items()))
    (tmp_path / "text.txt").write_text(text[:characters])
    settings = DemoSettings(peers=4, task=f"{task}:Adapters", data=str(tmp_path / "text.txt"), **settings)
    federation = prepare_demo(tmp_path / "run", settings)
    assert run_demo(federation, Silent()) == {}
    summary = report(federation.path).summary
    assert summary.metric == "perplexity"
    for peer in summary.peers:
        assert peer.together < peer.alone
        assert peer.gain > 0


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.timeout(1800)
def test_four_peers_end_with_a_lower_loss_than_each_alone(tmp_path):
    """Each has only 70 examples, which it learns by heart if it is alone."""
    verify_gain(tmp_path, EXAMPLES / "lora.py", 20_000, rounds=12, local_steps=20, batch_size=16)


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.timeout(1800)
def test_four_peers_fine_tune_a_model_from_the_hub(tmp_path):
    """The same with a pretrained model of 82 million parameters, of which 0.6 million are trained and sent."""
    try:
        pytest.importorskip("transformers").AutoConfig.from_pretrained(PRETRAINED)
    except OSError as error:
        pytest.skip(f"{PRETRAINED} cannot be read from the hub: {error}")
    example = (EXAMPLES / "lora.py").read_text()
    for usual, changed in (('BASE = ""', f'BASE = "{PRETRAINED}"'), ("LENGTH = 64", "LENGTH = 32"), ("2e-4)", "2e-3)")):
        assert usual in example
        example = example.replace(usual, changed)
    (tmp_path / "lora.py").write_text(example)
    verify_gain(tmp_path, tmp_path / "lora.py", 12_000, rounds=4, local_steps=4, batch_size=4)
