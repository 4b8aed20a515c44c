"""A member keeps its best global model, and deploys no result that its own held-out data rejects beside that."""

import logging
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from typer.testing import CliRunner

from p2pfl.cli import app
from p2pfl.core.cut_off import CutOff
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.loop_task import LoopTask
from p2pfl.node.disk.own_figures import note_figures
from p2pfl.node.disk.run_files import AVERAGE_FILE, BEST_FILE, FINISHED_FILE, MODEL_FILE, own_best_file
from p2pfl.node.disk.script_notes import EvaluateTerms, LateMetrics, write_note
from p2pfl.node.disk.start_file import metadata_in, write_over
from p2pfl.node.disk.tracefile import TRACE_FILE, read_trace
from p2pfl.node.jobs.training.best_average import WORSE_THAN_ALONE, OwnBest, check_fetched
from p2pfl.node.jobs.training.better_model import better_model
from p2pfl.node.jobs.training.ending import REJECTED, carry_best
from p2pfl.node.jobs.training.last_average import save_average
from p2pfl.node.jobs.training.result_fault import note_cut_off, result_fault
from p2pfl.node.jobs.training.run import run_peer
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.monitoring.logs import describe
from p2pfl.report.trained_model import TrainedModel, _with_best
from p2pfl.trial.local_federation import create_federation
from tests.node.charter.versions import changed
from tests.node.jobs.peers import Peers, found, found_banks
from tests.pump import GroupPump

LIAR = 2


def judged(pump, place, *, is_done=False):
    """Return a member's warnings about its last model, after a restart."""
    peer, model = pump.prepared[place], pump.model(place)
    return OwnBest(peer).check(model, peer.trainer.evaluate(model), is_done=is_done)


def fault_of(peer):
    return result_fault(peer.home.run_path, peer.federation.charter)


def best_of(peer):
    return peer.trainer.evaluate(load_file(peer.home.run_path / BEST_FILE)["model"])


def test_one_lie_in_the_last_round_leaves_each_member_its_best_average(tmp_path):
    def turn_last_layer_round(place, round, vector):
        if (place, round) == (LIAR, 7):
            vector[size - 66 : size] *= -5

    pump = Peers(
        found_banks(tmp_path, 3, {"training": {"rounds": 8, "local_steps": 15}}), turn_last_layer_round, judges=True
    )
    size = pump.prepared[0].trainer.size
    pump.finish()
    for place, peer in enumerate(pump.prepared[:LIAR]):
        assert peer.trainer.evaluate(pump.model(place))["auc"] < 0.4
        assert judged(pump, place, is_done=True) == (REJECTED,)
        assert fault_of(peer).kind == "worse-result"
        assert best_of(peer)["auc"] > 0.6

    # The same average comes back when the liar is removed, and with `fetch`.
    for peer, node in zip(pump.prepared, pump.nodes.values(), strict=True):
        save_average(peer, node.machine.last_average)
        (peer.home.run_path / FINISHED_FILE).write_text(peer.started.charter)
    home = pump.prepared[1].home
    write_over(tmp_path / "initial.safetensors", home.run_path / AVERAGE_FILE, home.run_path / MODEL_FILE, {})
    assert check_fetched(home) == REJECTED
    following = Peer.prepare(changed([peer.home for peer in pump.prepared], rounds=0)[0])
    OwnBest(following).check(pump.model(0), following.trainer.evaluate(pump.model(0)), is_done=True)
    assert "the best model of the earlier jobs" in fault_of(following).problem
    assert best_of(following)["auc"] > 0.6


def test_a_false_bias_is_rejected_although_it_leaves_the_auc(tmp_path):
    def shift_outputs(place, round, vector):
        if (place, round) == (LIAR, 7):
            vector[size - 2 : size] += (-7, 7)

    pump = Peers(found_banks(tmp_path, 3, {"training": {"rounds": 8, "local_steps": 15}}), shift_outputs, judges=True)
    size = pump.prepared[0].trainer.size
    peer = pump.finish().prepared[0]
    assert peer.trainer.evaluate(pump.model(0))["auc"] > best_of(peer)["auc"] - 0.05
    assert judged(pump, 0, is_done=True) == (REJECTED,)
    assert "the result has loss" in fault_of(peer).problem


def test_honest_members_with_unequal_data_accept_the_last_average(tmp_path):
    homes = found_banks(tmp_path, 3, {"training": {"rounds": 8, "local_steps": 15}}, alpha=0.1)
    pump = Peers(homes, judges=True).finish()
    assert [judged(pump, place, is_done=True) for place in range(3)] == [()] * 3


def test_a_liar_that_undoes_every_round_is_found_by_the_model_trained_alone(tmp_path):
    def undo(place, round, vector):
        if place == LIAR:
            vector[:] = 3 * pump.nodes[LIAR].asked[-1].vector - 2 * vector

    pump = Peers(found(tmp_path, 3, "digits", {"training": {"rounds": 1, "local_steps": 60}}), undo, judges=True)
    assert WORSE_THAN_ALONE in judged(pump.finish(), 0, is_done=True)


def scripted(run, rounds, *, charter="this", monitor=None):
    """Return the peer of a script. Its models are vectors of one number, which is their accuracy."""
    peer = Mock()
    peer.home.run_path = run
    peer.federation.task.task = Mock(LoopTask)
    peer.federation.charter = Mock(continues=None, hides_failures=False, privacy=None)
    peer.federation.charter.training = Mock(monitor=monitor, mode="max")
    peer.federation.charter.task.all_member_rounds = 0
    peer.plan = Mock(rounds=rounds, diameter=1)
    peer.started.charter = charter
    peer.trainer = Mock(size=1, evaluate=lambda model: {"accuracy": float(model[0]), "examples": 300})
    return peer


def trained(peer, accuracies):
    """Show a peer these global models, the last one as the result. Return the accuracy of its best one."""
    *earlier, last = (np.array([each], np.float32) for each in accuracies)
    for rounds, model in enumerate(earlier):
        OwnBest(peer).see(rounds, model, peer.trainer.evaluate(model))  # as after a restart
    OwnBest(peer).check(last, peer.trainer.evaluate(last), is_done=True)
    best = peer.home.run_path / own_best_file(peer.federation.charter.training.monitor)
    return pytest.approx(load_file(best)["model"][0])


@pytest.mark.parametrize("monitor", [None, "accuracy"])
def test_a_chain_of_continued_jobs_is_judged_by_the_best_model_of_all(tmp_path, monitor):
    months = [(0.5, 0.97, 0.95), (0.95, 0.8, 0.7), (0.7, 0.75, 0.8), (0.8, 0.9, 0.96)]
    problems = []
    for month, accuracies in enumerate(months):
        run = tmp_path / str(month)
        run.mkdir()
        peer = scripted(run, rounds=2, charter=str(month), monitor=monitor)
        if month:
            note_figures(run, continues=True)
            carry_best(tmp_path / str(month - 1), run, peer.federation.charter, with_model=True)
        assert trained(peer, accuracies) == 0.97
        problems.append(fault_of(peer) and fault_of(peer).problem)
    earlier = "on this member's held-out data, and the best model of the earlier jobs had 0.97"
    assert problems == [None, f"the result has accuracy 0.7 {earlier}", f"the result has accuracy 0.8 {earlier}", None]


@pytest.mark.parametrize("wrong_months", [1, 2])
def test_months_with_wrong_labels_do_not_cost_a_member_its_best_model(tmp_path, wrong_months):
    months = [(0.5, 0.97, 0.95), *[(0.6, 0.4, 0.3)] * wrong_months, (0.3, 0.5, 0.7)]
    for month, accuracies in enumerate(months):
        run = tmp_path / str(month)
        run.mkdir()
        peer = scripted(run, rounds=2, charter=str(month))
        if 1 <= month <= wrong_months:
            peer.trainer.evaluate = lambda model: {"accuracy": 1 - float(model[0]), "examples": 300}
        if month:
            carry_best(tmp_path / str(month - 1), run, peer.federation.charter, with_model=True)
        best = trained(peer, accuracies)
    assert best == 0.97
    assert "the best model of the earlier jobs had 0.97" in fault_of(peer).problem


@pytest.mark.parametrize("has_missed_all", [False, True])
def test_a_script_that_has_missed_the_end_gives_the_check_its_figures_afterwards(tmp_path, has_missed_all):
    peer = scripted(tmp_path, rounds=2)
    model = np.array([0.97], np.float32)
    OwnBest(peer).see(1, model, peer.trainer.evaluate(model))
    if has_missed_all:
        peer = scripted(tmp_path / "next", rounds=2, charter="next")
        carry_best(tmp_path, peer.home.run_path, peer.federation.charter, with_model=True)
    assert fault_of(peer) is None
    write_note(peer.home.run_path, LateMetrics({"accuracy": 0.7, "examples": 300}))
    assert fault_of(peer).kind == "worse-result"


def test_a_line_of_jobs_keeps_the_untrained_value_of_a_declared_figure(tmp_path):
    kinds = []
    for month, profits in enumerate([(-90, 10, 10), (10, -5, -5), (-5, -60, -60)]):
        run = tmp_path / str(month)
        run.mkdir()
        peer = scripted(run, rounds=2, charter=str(month))
        peer.trainer.evaluate = lambda model: {"profit": float(model[0]), "examples": 300}
        write_note(run, EvaluateTerms("script", {"profit": "max"}))
        if month:
            note_figures(run, continues=True)
            carry_best(tmp_path / str(month - 1), run, peer.federation.charter, with_model=True)
        assert trained(peer, profits) == 10
        kinds.append(fault_of(peer) and fault_of(peer).kind)
    assert kinds == [None, None, "worse-result"]


def test_a_pretrained_model_stays_the_best_if_training_only_harms_it(tmp_path):
    peer = scripted(tmp_path, rounds=2)
    assert trained(peer, (0.97, 0.8, 0.7)) == 0.97
    assert "the initial model had 0.97" in fault_of(peer).problem


@pytest.mark.parametrize("monitor", [None, "accuracy"])
@pytest.mark.parametrize(("later", "is_refused"), [(0.88, False), (0.95, True)])
def test_a_best_model_is_refused_if_a_weight_was_cut_off_before_it(tmp_path, monitor, later, is_refused):
    charter = GroupPump(3, rounds=4).charter
    terms = charter.training.model_copy(update={"monitor": monitor, "mode": monitor and "max"})
    peer = scripted(tmp_path, rounds=4)
    charter = peer.federation.charter = charter.model_copy(update={"training": terms})
    peer.started.charter = charter.hash().hex()
    best = OwnBest(peer)
    for rounds, accuracy in enumerate((0.5, 0.9, later)):
        if rounds == 2:
            note_cut_off(tmp_path, CutOff("bias", 70.0, 64.0))
        model = np.array([accuracy], np.float32)
        best.see(rounds, model, peer.trainer.evaluate(model))
    network = torch.nn.Linear(1, 1, bias=False)
    loaded = TrainedModel(Mock(charter=charter), peer, Mock(), network, origin={})
    with pytest.raises(InvalidConfig, match=r"averaging.clip=1024.*--unfinished") if is_refused else nullcontext():
        _with_best(loaded)
    assert (better_model(tmp_path, charter, "accuracy") is None) == is_refused
    _with_best(loaded, unfinished=is_refused)
    assert network.weight.item() == pytest.approx(max(0.9, later))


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
def test_a_rejected_result_stays_the_model_and_is_used_only_on_request(tmp_path):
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
    said = [CliRunner().invoke(app, [command, folder]).output for command in ("status", "report")]
    end = read_trace(home.run_path / TRACE_FILE)[-1].event
    level, logged, _ = describe(end)
    assert level == logging.WARNING
    assert end.agreed
    for text in (logged, *said):
        assert REJECTED in " ".join(text.split())
    np.save(tmp_path / "rows.npy", np.zeros((1, 64), np.float32))
    for line in (["export", folder, output], ["predict", folder, str(tmp_path / "rows.npy")], ["score", folder]):
        refused = CliRunner().invoke(app, line)
        assert all(way in str(refused.exception) + refused.output for way in ("--best", "--unfinished"))
    assert CliRunner().invoke(app, ["predict", folder, str(tmp_path / "rows.npy"), "--best"]).exit_code == 0
    for option, best_rounds in (("--best", "3"), ("--unfinished", None)):
        assert CliRunner().invoke(app, ["export", folder, output, option]).exit_code == 0
        assert metadata_in(Path(output)).get("best_rounds") == best_rounds
