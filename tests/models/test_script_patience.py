"""`training.patience` and `training.window` between a script and its peer."""

import math

import numpy as np
import pytest
from safetensors.numpy import save_file

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.trainers.shared_losses import SharedLosses
from p2pfl.node.disk.run_files import MODEL_FILE
from p2pfl.node.disk.warnings_file import add_warning
from p2pfl.script.links.peer_link import open_link
from tests.models.joining import banks


@pytest.mark.filterwarnings("ignore:.*beyond training.window")
@pytest.mark.parametrize(
    ("metrics", "told"),
    [
        ({"val_loss": 1}, "needs the validation loss"),
        ({}, "needs the validation loss"),
        ({"loss": 32.5}, "is 32.5, .* needs 0 to 32"),
        ({"loss": -0.1}, "is -0.1, "),
        ({"loss": math.nan}, "is nan, "),
    ],
)
def test_a_script_with_an_unfit_loss_is_refused_and_a_mended_one_goes_on(tmp_path, act, metrics, told):
    model = {"w": np.ones(2, np.float32)}
    folder = banks(tmp_path, model, patience=2, local_steps=9, window=1e-9)[0]
    results = []

    def rounds(peer):
        vector = peer.initial.take()
        for round in range(3):
            trained = peer.trainer.train(vector, round)
            vector = trained.vector
            results.append((trained.steps, SharedLosses(2, clip=64).mean_losses(vector).get(round)))

    act(rounds)
    with pytest.raises(InvalidConfig, match=told), p2pfl.join(folder, model, evaluate=lambda _: metrics) as federation:
        next(iter(federation))
    with p2pfl.join(folder, model, evaluate=lambda each: {"loss": 32 / each["w"][0]}) as federation:
        for round in federation:
            if round == 2:
                break
            for _ in federation.batches("abc"):
                model["w"] += 1
    assert results == [(1, 32), (1, 16)]


def test_the_script_is_told_once_why_its_loop_has_ended(tmp_path, capsys):
    model = {"w": np.ones(2, np.float32)}
    folder = banks(tmp_path, model, patience=2)[0]
    with open_link(folder, job=None) as link:
        save_file(model, folder / "run" / MODEL_FILE)
        add_warning(folder / "run", "training has ended")
        loaded = []
        link.load_last_average(loaded.append)
        link.load_last_average(loaded.append)
    assert len(loaded) == 2
    assert capsys.readouterr().err.count("p2pfl.join: training has ended") == 1
