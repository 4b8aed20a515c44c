"""No member ends, without a word, with a model that its own held-out data clearly rejects."""

import logging
import subprocess
import sys

import pytest
from safetensors import safe_open
from typer.testing import CliRunner

from p2pfl.cli import app
from p2pfl.learning.own_judgment import losses_of_mean
from p2pfl.node.disk.run_files import AVERAGE_FILE, FINISHED_FILE, MODEL_FILE
from p2pfl.node.disk.start_file import metadata_in, write_over
from p2pfl.node.disk.tracefile import TRACE_FILE, read_trace
from p2pfl.node.jobs.training.best_average import WORSE_THAN_ALONE, OwnBest, judge_fetched
from p2pfl.node.jobs.training.last_average import save_average
from p2pfl.node.jobs.training.run import run_peer
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.monitoring.logs import describe
from p2pfl.trial.local_federation import create_federation
from tests.node.charter.versions import changed
from tests.node.jobs.peers import Peers, found, found_banks

LIAR = 2


def chosen(pump, place, *, is_done=False):
    """Return what a member ends with after a restart."""
    peer, model = pump.prepared[place], pump.model(place)
    return OwnBest(peer).choose(model, peer.trainer.evaluate(model)["loss"], is_done=is_done)


def test_one_lie_in_the_last_round_leaves_each_member_its_best_average(tmp_path):
    def turn_last_layer_round(place, round, vector):
        if (place, round) == (LIAR, 7):
            vector[size - 66 : size] *= -5

    pump = Peers(
        found_banks(tmp_path, 3, {"training": {"rounds": 8, "local_steps": 15}}), turn_last_layer_round, judges=True
    )
    size = pump.prepared[0].trainer.size
    pump.finish()
    for place in range(LIAR):
        trainer, (model, earlier, (warning,)) = pump.prepared[place].trainer, chosen(pump, place)
        assert trainer.evaluate(pump.model(place))["auc"] < 0.4
        assert trainer.evaluate(model)["auc"] > 0.6
        assert f"after {earlier} rounds" in warning

    # The same average comes back when the liar is removed, and with `fetch`.
    for peer, node in zip(pump.prepared, pump.nodes.values(), strict=True):
        save_average(peer, node.machine.last_average)
        (peer.home.run_path / FINISHED_FILE).write_text(peer.started.charter)
    home = pump.prepared[1].home
    write_over(tmp_path / "initial.safetensors", home.run_path / AVERAGE_FILE, home.run_path / MODEL_FILE, {})
    following = Peer.prepare(changed([peer.home for peer in pump.prepared], rounds=0)[0])
    model, _, warnings = OwnBest(following).choose(pump.model(0), None, is_done=False)
    assert following.trainer.evaluate(model)["auc"] > 0.6
    assert "earlier version" in warnings[0]
    assert "clearly rejects" in judge_fetched(home)
    assert "best_rounds" in metadata_in(home.run_path / MODEL_FILE)


def test_honest_members_with_unequal_data_keep_the_last_average(tmp_path):
    homes = found_banks(tmp_path, 3, {"training": {"rounds": 8, "local_steps": 15}}, alpha=0.1)
    pump = Peers(homes, judges=True).finish()
    assert [chosen(pump, place, is_done=True)[1:] for place in range(3)] == [(None, ())] * 3


def test_a_liar_that_undoes_every_round_is_found_by_the_model_trained_alone(tmp_path):
    def undo(place, round, vector):
        if place == LIAR:
            vector[:] = 3 * pump.nodes[LIAR].asked[-1].vector - 2 * vector

    pump = Peers(found(tmp_path, 3, "digits", {"training": {"rounds": 1, "local_steps": 60}}), undo, judges=True)
    assert WORSE_THAN_ALONE in chosen(pump.finish(), 0, is_done=True).warnings


def test_a_task_with_only_a_mean_loss_is_judged_by_what_it_has_learned():
    first = losses_of_mean(2.0, None)
    best = losses_of_mean(0.4, first)
    verdicts = [
        losses_of_mean(loss, best).are_clearly_above(best, counts_bias=True) for loss in (1.1, 1.3, float("nan"))
    ]
    assert verdicts == [False, True, True]


SOURING = """
import torch
from p2pfl.learning.tasks.digits import Digits

class Souring(Digits):
    '''Learns for 60 steps, and then the opposite.'''

    def optimizer(self, parameters):
        optimizer = torch.optim.SGD(parameters, lr=0.3)
        steps = iter(range(10**6))
        optimizer.register_step_pre_hook(lambda own, *_: own.param_groups[0].update(maximize=next(steps) >= 60))
        return optimizer
"""


@pytest.mark.long
def test_log_status_report_and_export_say_that_the_model_is_an_earlier_average(tmp_path):
    (tmp_path / "souring.py").write_text(SOURING)
    terms = {"training": {"rounds": 4, "local_steps": 20}, "averaging": {"topology": "ring", "masks": "off"}}
    data = [{"peers": 2, "index": index} for index in range(2)]
    home, other = create_federation(tmp_path, "souring.py:Souring", terms, data, 0).homes
    with subprocess.Popen([sys.executable, "-m", "p2pfl", "peer"], cwd=other.path) as second:
        try:
            run_peer(Peer.prepare(home))
            assert second.wait() == 0
        finally:
            second.kill()
    folder, output = str(home.path), str(tmp_path / "out.safetensors")
    said = [
        CliRunner().invoke(app, line).output
        for line in (["status", folder], ["report", folder], ["export", folder, output])
    ]
    level, logged, _ = describe(read_trace(home.run_path / TRACE_FILE)[-1].event)
    assert level == logging.WARNING
    for text in (logged, *said):
        assert "the average after 3 rounds" in " ".join(text.split())
    assert "data of   peer-0," in said[0]
    with safe_open(output, "numpy") as file:
        assert file.metadata()["best_rounds"] == "3"
