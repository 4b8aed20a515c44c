"""Peers under noise: one count serves all starts, and no row ends a training or is told."""

import math
import signal
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pandas as pd
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.fitted_noise import fitted_noise
from p2pfl.core.settings import merged
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.node.charter.noise_terms import with_noise
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.count_file import COUNT_FILE
from p2pfl.node.disk.run_files import AVERAGE_FILE, STATE_FOLDER
from p2pfl.node.disk.spending import spendings
from p2pfl.node.disk.tensor_file import tensors_digest
from p2pfl.node.disk.warnings_file import read_warnings
from p2pfl.node.jobs.training import best_average, run
from p2pfl.node.jobs.training.best_average import OwnBest
from p2pfl.node.jobs.training.job import KIND
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.trial.local_federation import create_federation
from tests.node.jobs.peers import Peers, found
from tests.node.jobs.table_members import begin, noisy, tables, with_tables


@pytest.mark.long
def test_the_first_count_serves_all_starts_and_gives_the_weight(tmp_path, monkeypatch):
    home = noisy(tmp_path, [500, 50, 50], weights="samples", samples_max=600, weight_classes=None)[0]
    first, *others = (Peer.prepare(home) for _ in range(6))
    assert len({peer.weight for peer in others}) > 1, "the exact number would give one weight"
    assert first.weight == pytest.approx(first.count / 600 * WEIGHT_ONE, abs=1)
    begin(first, monkeypatch)
    pd.read_csv(tmp_path / "0.csv").head(10).to_csv(tmp_path / "0.csv", index=False)
    again = Peer.prepare(home)
    assert (again.count, again.weight) == (first.count, first.weight)
    steps = [peer.trainer.train(np.zeros(peer.initial.size, np.float32), 0).norm for peer in (first, again)]
    assert steps[1] == pytest.approx(steps[0], rel=0.25)
    with pytest.raises(InvalidConfig, match="another process began this training"):
        run.run_charter(next(peer for peer in others if peer.count != first.count))
    (home.run_path / STATE_FOLDER / COUNT_FILE).unlink()
    with pytest.raises(InvalidConfig, match="a second one would exceed the privacy budget"):
        Peer.prepare(home)


WATCHED_PEER = """
import os, signal, sys
from pathlib import Path
from p2pfl.learning.dp_sgd.steps import PrivateGradients
from p2pfl.node.disk.home import open_home
from p2pfl.node.jobs.training.run import run_peer
from p2pfl.node.jobs.training.setup import Peer

home, step = Path(sys.argv[1]), PrivateGradients.step

def noted(private):
    step(private)
    with (home / "divisors").open("a") as file:
        print(private.divisor, private.rate, private.noise.terms.noise, file=file)
    if len((home / "divisors").read_text().splitlines()) == 7:  # within a round
        os.kill(os.getpid(), signal.SIGKILL)

PrivateGradients.step = noted
run_peer(Peer.prepare(open_home(home)))
"""


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("fitting", [{}, {"steps_max": 5, "batch_size": 256}], ids=["same steps", "fitted"])
def test_a_real_peer_that_is_killed_keeps_its_count_and_pays_for_every_step(tmp_path, fitting):
    table, data = tables(tmp_path, [2000, 300, 300])
    terms = with_noise({"training": {"rounds": 8, **fitting}}, 3.0)
    home, *others = create_federation(tmp_path, "tabular", terms, data, 0, table=table).homes
    with ExitStack() as running:

        def start(*arguments):
            process = running.enter_context(subprocess.Popen([sys.executable, *map(str, arguments)]))
            running.callback(process.kill)
            return process

        peers = [start("-m", "p2pfl", "peer", "--quiet", "--config", other.path) for other in others]
        assert start("-c", WATCHED_PEER, home.path).wait() == -signal.SIGKILL
        count = int((home.run_path / STATE_FOLDER / COUNT_FILE).read_text())
        pd.read_csv(tmp_path / "0.csv").head(10).to_csv(tmp_path / "0.csv", index=False)
        peers.append(start("-c", WATCHED_PEER, home.path))
        assert [peer.wait() for peer in peers] == [0, 0, 0]
    steps = (home.path / "divisors").read_text().splitlines()
    (same_in_all_steps,) = set(steps)
    divisor, rate, noise = map(float, same_in_all_steps.split())
    charter = load_charter(home.charter_path)
    steps_in_round = fitting.get("steps_max", 2)
    assert (divisor, rate) == pytest.approx((256, 256 / count) if fitting else (count / 4, 0.25))
    assert noise == fitted_noise(charter.example_budget, rate, steps_in_round)
    spent = spendings(home, charter).example
    assert len(steps) > 7
    assert spent.steps == 2 * math.ceil(len(steps) / steps_in_round), "the round in which it was killed is paid in full"
    assert spent.epsilon <= 3
    assert len({tensors_digest(each.run_path / AVERAGE_FILE) for each in (home, *others)}) == 1


def test_a_count_above_the_largest_allowed_is_cut_off(tmp_path):
    assert Peer.prepare(noisy(tmp_path, [500, 50, 50], weights="samples", samples_max=100)[0]).weight == WEIGHT_ONE


def test_a_data_set_is_charged_for_the_steps_that_restarts_may_repeat(tmp_path):
    charter = Peer.prepare(noisy(tmp_path, [50, 50, 50], rounds=3)[0]).federation.charter
    assert KIND.cost(charter)["example"] == pytest.approx(3.0, abs=0.02)


@pytest.mark.parametrize("masks", ["on", "off"])
def test_members_with_no_row_and_with_one_end_like_the_others_and_nobody_tells_a_loss(tmp_path, masks):
    pump = Peers(noisy(tmp_path, [300, 0, 1], masks=masks), judges=True).finish()
    for place, node in pump.nodes.items():
        assert (node.events[-1].outcome, node.events[-1].agreed) == ("done", True)
        assert {(each.loss, each.group_loss) for each in node.rounds} == {(None, None)}
        assert (pump.model(place) == pump.model(0)).all()
    assert "sends only noise" in pump.notes(1)[0]


NOISY_SUMS = {"training": {"rounds": 2, "clip_norm": 1.0}, "privacy": {"noise": 1.0, "epsilon": 8.0}}


def test_under_noise_in_sums_members_with_no_row_and_with_one_end_like_the_others(tmp_path):
    pump = Peers(with_tables(tmp_path, [300, 0, 1], NOISY_SUMS), judges=True).finish()
    for node in pump.nodes.values():
        assert (node.events[-1].outcome, node.events[-1].agreed) == ("done", True)
        assert node.rounds[0].outcome == "full"
    assert sum("sends only noise" in note for note in pump.notes(1)) == 1


def test_under_noise_in_sums_a_failure_does_not_tell_whether_an_exact_update_is_beyond_the_clip(tmp_path):
    terms = merged(NOISY_SUMS, {"training": {"clip_norm": 100.0, "learning_rate": 1000.0}, "averaging": {"clip": 2.0}})
    peer = Peer.prepare(with_tables(tmp_path, [300, 50, 50], terms)[0])
    start = peer.initial.take()
    trained = peer.trainer.train(start, 0)
    assert (trained.vector == start).all()
    assert "beyond averaging.clip" in trained.note


def test_a_failure_in_the_own_best_average_is_a_warning(tmp_path, monkeypatch):
    peer = Peer.prepare(noisy(tmp_path, [300, 50, 50])[0])
    monkeypatch.setattr(best_average, "losses_of_rows", lambda *_: 1 / 0)
    best, model = OwnBest(peer), peer.initial.take()
    best.see(0, model, {"loss": 0.5})
    warnings = best.check(model, {"loss": 0.5}, is_done=True)
    assert warnings == ("this member's held-out data has not checked the model: division by zero",)


def test_what_was_clipped_is_kept_for_the_result_once(tmp_path, monkeypatch):
    home = noisy(tmp_path, [300, 50, 50])[1]
    pd.read_csv(tmp_path / "1.csv").assign(age=120).to_csv(tmp_path / "1.csv", index=False)
    for _ in range(2):
        begin(Peer.prepare(home), monkeypatch)
    warnings = read_warnings(home.run_path)
    assert any("age" in warning for warning in warnings)
    assert len(set(warnings)) == len(warnings)


@pytest.mark.long
def test_the_norm_bound_spares_honest_noise_among_cohorts_of_very_unequal_members(tmp_path, monkeypatch):
    distances, step = [], Bounds.step

    def noted(*arguments):
        adopted, distance = step(*arguments)
        distances.append(distance)
        return adopted, distance

    monkeypatch.setattr(Bounds, "step", noted)
    homes = noisy(tmp_path, [20_000, *[25] * 9], rounds=12, regroup="never", group_size=6)
    pump = Peers(homes).finish()
    for place, node in pump.nodes.items():
        assert (node.events[-1].outcome, node.events[-1].agreed) == ("done", True)
        assert (pump.model(place) == pump.model(0)).all()
    assert 0 < max(distances) < 1


@pytest.mark.long
def test_the_norm_bound_of_a_small_member_spares_the_fitted_steps_of_large_ones(tmp_path, monkeypatch):
    distances, step = [], Bounds.step

    def noted(*arguments):
        adopted, distance = step(*arguments)
        distances.append(distance)
        return adopted, distance

    monkeypatch.setattr(Bounds, "step", noted)
    terms = with_noise({"training": {"steps_max": 20}}, 3.0)
    terms["training"]["rounds"] = 14
    table, data = tables(tmp_path, [27_000, 27_000, 27_000, 25])
    homes = found(tmp_path, 4, "tabular", terms, table.model_copy(update={"hidden": ()}), data)
    pump = Peers(homes).finish()
    assert all(node.events[-1].agreed for node in pump.nodes.values())
    assert 0 < max(distances) < 1
