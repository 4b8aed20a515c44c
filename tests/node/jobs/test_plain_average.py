"""Under `averaging.bounds`, honest members get the plain average, and the agreed bounds still hold."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.commands.text.charter import describe_charter
from p2pfl.core.trace import Bounded, Bounding
from p2pfl.crypto.masking.scales import EXPONENT_DIVISOR
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.demo.credit_tables import write_credits
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.model_state import ModelState
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.statistics_bound import RunningBound, Statistics
from p2pfl.learning.credit import TABLE
from p2pfl.learning.tensors.tensor_names import running_statistics, running_variances
from p2pfl.learning.vector import assign
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.jobs.training.job import dropped_bound_warnings
from p2pfl.node.jobs.training.setup import Peer
from tests.node.jobs.peers import Peers, found

TASKS = """
import torch
from torch import nn
from p2pfl import Data, Examples, LoopTask, Task

class Unequal(LoopTask):
    # Member 0 makes far longer steps than the others, and has far larger statistics.
    def model(self):
        model = nn.BatchNorm1d(2)
        model.weight.data[0] = LARGE
        return model

    def data(self, settings):
        self.is_large = settings["index"] == 0

    def train(self, model, round):
        model.bias.data[0] += 6.0 if self.is_large else 0.001
        model.running_var[0] = VARIANCE if self.is_large else 1.0

    def evaluate(self, model):
        return {}

class Tabled(Unequal):
    def model(self):
        model = super().model()
        model.register_buffer("table", torch.tensor([15.9, 1e6, 0.0]))
        return model

    def train(self, model, round):
        model.table[0] += LARGE if self.is_large else 0.0
        model.running_mean[0] += 0.001  # Beside idle members, the change of one would not be summed.

class Normed(Task):
    # The second column is 0 except at member 0.
    def model(self):
        return nn.Sequential(nn.BatchNorm1d(2, momentum=1.0), nn.Linear(2, 2))

    def data(self, settings):
        signs = torch.tensor([-1.0, 1.0]).repeat(8)
        inputs = torch.stack([signs, signs * (5000 if settings["index"] == 0 else 0)], 1)
        examples = Examples(inputs, (signs > 0).long())
        return Data(examples, examples)
"""
ROUNDS = 2
WAYS = {
    "groups": {},
    "unmasked groups": {"masks": "off"},
    "stars": {"topology": "complete"},
    "graph": {"topology": "complete", "masks": "off"},
}


def homes(folder, task="Unequal", averaging=None, *, large=1.0, variance=3e7, privacy=None, members=3, **training):
    (folder / "own.py").write_text(f"{TASKS}\nLARGE, VARIANCE = {large}, {variance}\n")
    terms = {"training": {"rounds": ROUNDS, **training}, "averaging": averaging or {}, "privacy": privacy}
    return found(folder, members, f"own.py:{task}", terms)


def tensors(pump, place):
    model = pump.prepared[place].trainer.model
    assign(model, pump.model(place))
    return {name: tensor.numpy() for name, tensor in model.state_dict().items()}


def reached(pump, place):
    return {event.how for event in pump.nodes[place].events if isinstance(event, Bounded)}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("clip_norm", "large"), [(0.0, 1.0), (7.0, 900.0)])
def test_unequal_loops_end_with_the_mean(tmp_path, way, clip_norm, large):
    pump = Peers(homes(tmp_path, averaging=WAYS[way], clip_norm=clip_norm, large=large)).finish()
    for place in range(3):
        last = tensors(pump, place)
        assert last["bias"][0] == pytest.approx(ROUNDS * 6.002 / 3, rel=1e-5)
        assert last["running_var"][0] == pytest.approx(1e7, rel=1e-5)
        assert last["weight"][0] == pytest.approx(large, rel=1e-5)
        assert not pump.notes(place)
    assert [reached(pump, place) for place in range(3)] == [set(), {Bounding.EXCEEDED}, {Bounding.EXCEEDED}]


@pytest.mark.parametrize("way", ["groups", "graph"])
@pytest.mark.parametrize(
    ("bounds", "how"), [("agreed", Bounding.EXCEEDED), ("measured", Bounding.AVERAGE), (None, Bounding.AVERAGE)]
)
def test_the_charter_says_whether_a_measured_bound_clips(tmp_path, way, bounds, how):
    pump = Peers(homes(tmp_path, averaging=WAYS[way] | {"bounds": bounds, "settle_rounds": 3}, variance=1.0)).finish()
    assert how in reached(pump, 1)


@pytest.mark.parametrize("way", WAYS)
def test_batch_norm_of_a_task_ends_with_the_mean(tmp_path, way):
    pump = Peers(homes(tmp_path, "Normed", WAYS[way])).finish()
    assert pump.charter.averaging.bounds == "measured"
    for place in range(3):
        assert tensors(pump, place)["0.running_var"][1] == pytest.approx(5000**2 * 16 / 15 / 3, rel=1e-5)
        assert Bounding.AVERAGE not in reached(pump, place)


@pytest.mark.parametrize("terms", [{}, {"algorithm": "partial-sharing", "options": {"personal": ["weight"]}}], ids=str)
def test_clip_norm_scales_the_weights_and_not_the_statistics(tmp_path, terms):
    pump = Peers(homes(tmp_path, clip_norm=3.0, **terms)).finish()
    last = tensors(pump, 1)
    assert last["bias"][0] == pytest.approx(ROUNDS * 3.002 / 3, rel=1e-5)
    assert last["running_var"][0] == pytest.approx(1e7, rel=1e-5)
    assert [Bounding.UPDATE in reached(pump, place) for place in range(3)] == [True, False, False]


@pytest.mark.parametrize("way", WAYS)
def test_the_agreed_bound_holds_against_a_false_update(tmp_path, way):
    def lie(place, round, vector):
        if place == 0:
            vector[:8] = 50.0

    pump = Peers(homes(tmp_path, averaging=WAYS[way] | {"settle_rounds": 3}, clip_norm=0.1, rounds=1), lie).finish()
    assert np.linalg.norm(tensors(pump, 1)["bias"]) <= 0.11
    assert Bounding.AVERAGE in reached(pump, 1)


def test_with_noise_the_norm_covers_all_that_is_sent_and_large_parameters_survive(tmp_path):
    peer = Peer.prepare(homes(tmp_path, large=900.0, clip_norm=1.0, privacy={"noise": 5.0, "epsilon": 8.0})[0])
    start = peer.initial.take()
    sent = peer.trainer.train(start, 0).vector
    assert np.linalg.norm(sent - start) == pytest.approx(1.0, rel=1e-5)
    assert peer.plan.norm_bound.exempt is None
    assert np.abs(sent).max() < 3
    assert peer.trainer.model_after(sent, True).max() == 900


def test_the_norm_check_covers_the_statistics(tmp_path):
    charter = Peer.prepare(homes(tmp_path, clip_norm=1.0)[0]).federation.charter
    checked = charter.model_copy(update={"averaging": charter.averaging.model_copy(update={"defense": "norm-check"})})
    assert (charter.exempts_statistics, charter.has_own_ranges) == (True, True)
    assert (checked.exempts_statistics, checked.has_own_ranges) == (False, False)


@pytest.mark.parametrize(
    ("clip_norm", "said"), [(0.0, "no norm bound is set"), (1.0, "does not cover buffers that hold statistics")]
)
def test_members_are_told_what_has_no_bound(tmp_path, p2pfl, clip_norm, said):
    home = homes(tmp_path, averaging=WAYS["graph"], clip_norm=clip_norm)[0]
    charter = Peer.prepare(home).federation.charter
    assert p2pfl("charter", "check", home.charter_path).out.count(said) == 1
    assert sum(said in line for line in describe_charter(charter)) == 1


@pytest.mark.parametrize(
    ("task", "clip_norm", "warns"), [("Normed", 0.0, True), ("Normed", 1.0, False), ("Unequal", 0.0, False)]
)
def test_approvers_are_warned_if_a_task_loses_its_default_bound(tmp_path, task, clip_norm, warns):
    path = homes(tmp_path, task, {"bounds": "agreed"}, clip_norm=clip_norm)[0].charter_path
    job = SimpleNamespace(charter=load_charter(path), files=path.parent)
    assert bool(dropped_bound_warnings(job)) == warns


def test_built_in_tasks_need_no_new_term(tmp_path):
    assert "bounds" not in draft_charter(tmp_path, "meadow", "digits", {}).terms()["averaging"]


def test_no_bound_is_reached_among_tables_of_very_different_sizes(tmp_path):
    banks = write_credits(tmp_path, 3, 100.0, 0).banks
    for path in banks[1:]:
        path.write_text("".join(path.read_text().splitlines(keepends=True)[:21]))
    data = [{"path": str(path)} for path in banks]
    pump = Peers(found(tmp_path, 3, "tabular", {"training": {"rounds": 4}}, TABLE, data)).finish()
    assert not any(reached(pump, place) for place in range(3))


@pytest.mark.parametrize(("position", "exponents"), [(255, [20, 0, 0]), (256, [0, 20, 0]), (767, [0, 0, 20])])
def test_with_8_bits_a_statistic_frees_only_its_own_range(tmp_path, position, exponents):
    bound = NormBound(0.125, 768, exempt=Statistics(np.array([[position]]), np.ones(1)))
    plan = replace(Peer.prepare(homes(tmp_path)[0]).plan, parameters=771, norm_bound=bound)
    base, average = np.zeros((2, 771), np.float32)
    average[-3:] = 20 / EXPONENT_DIVISOR
    bounds = Bounds(plan, base, MaskTerms(None, 8, 64.0, None, ranges=3), WEIGHT_ONE)
    adopted, _ = bounds.step(average, 0, ModelState(base))
    assert list(adopted[-3:] * EXPONENT_DIVISOR) == exponents


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("clip_norm", [0.0, 7.0])
def test_a_negative_variance_is_not_adopted(tmp_path, way, clip_norm):
    averaging = WAYS[way] | {"settle_rounds": 3}
    pump = Peers(homes(tmp_path, averaging=averaging, clip_norm=clip_norm, variance=-7e10)).finish()
    for place in (1, 2):
        last = tensors(pump, place)
        assert last["running_var"] == pytest.approx([1, 1], rel=1e-5)
        assert last["bias"][0] == pytest.approx(ROUNDS * 6.002 / 3, rel=1e-5)
        assert Bounding.AVERAGE in reached(pump, place)


MOMENTS = [
    ("bn.running_mean", "bn.running_var"),
    ("1.moving_mean_2", "1.moving_variance_2"),
    ("0.mean", "0.variance"),
    ("batch_stats.layers_1.mean", "batch_stats.layers_1.var"),
]


@pytest.mark.parametrize(("mean", "variance"), MOMENTS)
def test_variances_are_known_in_each_framework(mean, variance):
    assert running_variances([mean, variance, "log_mean", "log_var", "other.var"]) == [variance]
    assert running_variances([variance]) == [variance]


def test_running_statistics_are_known_in_each_framework():
    running = [*MOMENTS[0], *MOMENTS[1], *MOMENTS[3], "bn.mean", "bn.var"]
    constants = ["pe", "rotary.inv_freq", "moving_block.table", "mean", "other.var", "0.mean", "0.variance"]
    assert running_statistics(running + constants) == running


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("clip_norm", "step"), [(0.4, 0.3), (1000.0, 900.0), (0.3, 900.0)])
def test_other_buffers_get_the_mean_of_the_clipped_updates(tmp_path, way, clip_norm, step):
    pump = Peers(homes(tmp_path, "Tabled", WAYS[way], clip_norm=clip_norm, large=step)).finish()
    expected = [15.9 + ROUNDS * min(step, clip_norm) / 3, 1e6, 0]
    assert tensors(pump, 1)["table"] == pytest.approx(expected, rel=1e-5)
    assert Bounding.AVERAGE not in reached(pump, 1)


@pytest.mark.parametrize("averaging", [*WAYS.values(), {"bits": 16}], ids=str)
def test_the_agreed_bound_covers_other_buffers(tmp_path, averaging):
    def lie(place, round, vector):
        if place == 0:  # With masks, this is the place with the largest factor.
            vector[-1] = 50.0 if "masks" in averaging else 0.01

    pump = Peers(homes(tmp_path, "Tabled", averaging | {"settle_rounds": 3}, clip_norm=0.1, rounds=1), lie).finish()
    assert abs(tensors(pump, 1)["table"][-1]) <= 0.11
    assert Bounding.AVERAGE in reached(pump, 1)


@pytest.mark.parametrize("averaging", [{"bounds": "agreed"}, {"bounds": "measured", "clip": 1e9}], ids=str)
def test_a_clip_norm_too_large_to_bind_counts_as_none(tmp_path, averaging):
    path = homes(tmp_path, "Normed", averaging, clip_norm=1e6)[0].charter_path
    assert dropped_bound_warnings(SimpleNamespace(charter=load_charter(path), files=path.parent))


COMPRESSED = [{"bits": 16}, {"bits": 8}, {"parts": 2}]


@pytest.mark.parametrize("averaging", COMPRESSED, ids=str)
def test_compressed_buffers_end_with_the_mean(tmp_path, averaging):
    pump = Peers(homes(tmp_path, "Tabled", averaging, clip_norm=0.4, large=0.3)).finish()
    assert tensors(pump, 1)["table"] == pytest.approx([16.1, 1e6, 0], rel=1e-3)
    assert Bounding.AVERAGE not in reached(pump, 1)


@pytest.mark.parametrize("averaging", [{}, *COMPRESSED], ids=str)
@pytest.mark.parametrize("kind", ["buffers", "variances"])
def test_after_training_false_values_give_way_to_common_ones(tmp_path, averaging, kind):
    plan = Peer.prepare(homes(tmp_path, "Tabled", averaging, clip_norm=0.1)[0]).plan
    initial, base, average = np.zeros((3, plan.parameters), np.float32)
    positions = getattr(plan.norm_bound, kind).positions
    base[positions], average[positions] = 1e-3, -1.0
    bounds = Bounds(plan, initial, None, WEIGHT_ONE)
    adopted, _ = bounds.step(average, plan.rounds, ModelState(base))
    assert np.array_equal(adopted, initial)
    assert bounds.has_moved_back


@pytest.mark.parametrize("way", WAYS)
def test_a_barely_negative_variance_becomes_zero_in_silence(tmp_path, way):
    pump = Peers(homes(tmp_path, averaging=WAYS[way], variance=-2.00003)).finish()
    assert tensors(pump, 1)["running_var"][0] == 0
    assert Bounding.AVERAGE not in reached(pump, 1)


ALL_WAYS = [*WAYS.values(), *COMPRESSED]
SOME_QUICK = [pytest.param(way, marks=[] if way in ({}, WAYS["graph"]) else pytest.mark.long) for way in ALL_WAYS]


@pytest.mark.parametrize("averaging", SOME_QUICK, ids=str)
@pytest.mark.parametrize(("task", "clip_norm"), [("Normed", 0.0), ("Unequal", 7.0)])
def test_false_running_statistics_are_held_back_and_honest_ones_are_not(tmp_path, averaging, task, clip_norm):
    def lie(place, round, vector):
        if (place, round) == (0, 6):
            positions, factors = pump.prepared[0].trainer.layout.places_of(np.array([6]))  # a running variance
            vector[positions[-1]] += 1e11 / factors[-1]

    pump = Peers(homes(tmp_path, task, averaging, clip_norm=clip_norm, rounds=7), lie)
    pump.finish()
    tolerance = 16 if averaging == {"bits": 8} else 0.02  # Quantization cuts the lie down to within the bound.
    for place in (1, 2):
        assert pump.model(place)[6] == pytest.approx(16 / 15 if task == "Normed" else 1e7, rel=tolerance)
        events = [each for each in pump.nodes[place].events if isinstance(each, Bounded)]
        assert {each.round for each in events if each.how is Bounding.AVERAGE} <= {6}


def followed(averages, own):
    """Return what a peer adopts of the averages of one statistic, which begins as 1."""
    adopted = [np.ones(1, np.float32)]
    bound = RunningBound(Statistics(np.array([[0]]), np.ones(1)), adopted[0], range(1, 100))
    bound.note_trained(np.float32([own]))
    for round, average in enumerate(averages):
        adopted.append(bound.limited(np.float32([average]), adopted[-1], round))
    return [each.item() for each in adopted[1:]]


def test_a_late_member_with_other_data_is_followed():
    assert followed([2, 5000, 5000, 5000, 3, 5000], own=2) == [2, 2, 2, 5000, 3, 5000]


def test_a_frozen_statistic_is_bounded_until_the_peer_trains_it_itself():
    assert followed([1, 1, 5000], own=1) == [1, 1, 1]
    assert followed([1, 1, 5000], own=2) == [1, 1, 5000]
