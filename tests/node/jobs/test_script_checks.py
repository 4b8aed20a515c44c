"""What a peer checks of its script: its code, and its updates."""

import subprocess
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import numpy as np
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

import p2pfl
from p2pfl.commands.text.jobs import describe_job
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.core.trace import RoundEnded
from p2pfl.core.vector_layout import VectorLayout
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.jobs.training.run import LocalTraining
from p2pfl.node.jobs.training.script.checks import ScriptChecks
from p2pfl.node.jobs.training.script.messages import MAIN, Train, TrainAnswer
from p2pfl.node.jobs.training.script.same_code import SameCode
from p2pfl.node.jobs.training.script.task import link_of
from p2pfl.node.jobs.training.script.update_fault import Summed, update_fault
from p2pfl.node.jobs.training.update_watch import UpdateWatch
from p2pfl.script.links import peer_link
from tests.living import BANKS, Living, make_consortium
from tests.models.joining import InThread, banks
from tests.node.charter.wires import in_memory

NEW = {MAIN: "1", "data.py": "1"}


def told_on_a_ring(*codes):
    """Return each member's warnings up to their advice. None stands for an older release."""
    names = "abcdef"[: len(codes)]
    members = [SimpleNamespace(peer_id=name, name=name) for name in names]
    charter = SimpleNamespace(members=members, security=SimpleNamespace(suite="aes"), hash=lambda: b"")
    told = {name: [] for name in names}

    async def main(network):
        comparisons = []
        for place, (name, code) in enumerate(zip(names, codes, strict=True)):
            neighbors = {names[place - 1], names[(place + 1) % len(names)]}
            wire = network.wire(name, neighbors)
            wire.identity = name
            if code is not None:
                comparisons.append(SameCode(charter, wire, neighbors, told[name].append))
                comparisons[-1].give(code, "train.py")
                comparisons[-1].serve(network.nursery)
        for each in comparisons:
            await each.compare()
        await wait_all_tasks_blocked()

    in_memory(main, MockClock(autojump_threshold=0))
    return [[line.partition(";")[0].partition("that of ")[2] for line in lines] for lines in told.values()]


def test_all_members_of_a_ring_learn_whose_file_differs():
    told = told_on_a_ring(NEW, NEW, NEW | {"data.py": "0"}, NEW, NEW, NEW)
    assert told.pop(2) == ["b, d in data.py"]
    assert told == [["c in data.py"]] * 5


@pytest.mark.parametrize("third", [NEW, None, {}, {MAIN: "1"}])
def test_code_that_is_equal_or_not_given_causes_no_word(third):
    assert told_on_a_ring(NEW, NEW, third) == [[], [], []]


@pytest.mark.parametrize(
    ("start", "trained", "round", "clip_norm", "fault"),
    [
        (0, -65, 0, 0, "w reached 65"),
        (0, 500, 0, 100, "w reached 100"),
        (0, np.nan, 3, 1, "w is not finite"),
        (0, 1e39, 3, 0, "w is not finite"),
        (0, 500, 0, 1, None),
        (0, 500, 1, 0, "w reached 500"),
        (500, 501, 0, 0, None),
        (-np.inf, -np.inf, 1, 0, None),
    ],
)
def test_only_an_update_that_no_sum_can_take_is_refused(start, trained, round, clip_norm, fault):
    reason = fault_of(start, start, trained, round, clip_norm)
    assert reason is None if fault is None else fault in reason


def fault_of(initial, start, trained, round, clip_norm=0, privacy=None, clip=64.0, budget=None, **options):
    training = TrainingTerms(clip_norm=float(clip_norm))
    charter = SimpleNamespace(averaging=AveragingTerms(clip=clip), training=training, privacy=privacy, budget=budget)
    first, before, after = ({"w": RawTensor.of(np.array([0.0, value]))} for value in (initial, start, trained))
    return update_fault(Train(round, before), TrainAnswer(None, after), charter, Summed(["w"], first, clip), **options)


@pytest.mark.parametrize(
    ("initial", "start", "trained", "is_refused"),
    [(0, 60, 70, True), (0, 60, 63, False), (500, 550, 560, False), (500, 560, 570, True), (50, 0, -20, True)],
)
def test_in_a_later_round_a_weight_counts_from_the_initial_model(initial, start, trained, is_refused):
    assert (fault_of(initial, start, trained, round=5) is not None) == is_refused


def test_the_clip_that_a_refusal_advises_takes_the_weight():
    assert "--set averaging.clip=1024;" in fault_of(0, 60, 70, round=5)
    assert fault_of(0, 60, 70, round=5, clip=1024.0) is None


def test_under_dp_no_row_can_stop_a_script_by_a_weight_beyond_the_clip_after_the_first_round():
    assert fault_of(0, 60, 70, round=5, privacy=object()) is None


def test_under_member_level_dp_not_in_the_first_round_either_unless_the_script_is_alone():
    assert fault_of(0, 0, 70, round=0, privacy=object(), budget=object()) is None
    assert fault_of(0, 0, 70, round=0, privacy=object(), budget=object(), is_alone=True)
    assert fault_of(0, 0, 70, round=0, privacy=object())


@pytest.mark.parametrize(("algorithm", "is_named"), [("exact-diffusion", True), ("spectral-diffusion", False)])
def test_a_divergence_names_the_correction_that_can_leave_a_clamped_range(algorithm, is_named):
    charter = SimpleNamespace(training=TrainingTerms(algorithm=algorithm))
    assert ("exact-diffusion" in update_fault(Train(5, {}), TrainAnswer(np.nan), charter, [])) == is_named


@pytest.mark.parametrize(("beta", "round", "is_named"), [(0.5, 1, True), (0.5, 0, False), (0, 1, False)])
def test_a_divergence_names_the_outer_momentum(beta, round, is_named):
    charter = SimpleNamespace(training=TrainingTerms(algorithm="spectral", options={"beta": beta}))
    assert ("options.beta=0" in update_fault(Train(round, {}), TrainAnswer(np.nan), charter, [])) == is_named


def judged(own, others, members=3, more_steps=1, variances=(1, 1)):
    """Return the warnings for rounds with the updates `own`, from weights of 1."""
    watch = UpdateWatch(VectorLayout(3, variances=np.array([2])))
    lines = []
    for number, update in enumerate(own):
        sent = np.array([1 + update[0], 1 + update[1], variances[0]])
        mean = np.array([1 + others[0], 1 + others[1], variances[1]])
        watch.note_update(number, np.ones(3), sent, more_steps)
        lines.append(watch.warning_for(number, (sent + (members - 1) * mean) / members, 1 / members, members - 1))
    return "\n".join(filter(None, lines))


def test_a_small_update_must_be_long_twice_if_the_others_may_have_canceled():
    long, usual, others = (0.2, 0), (0.01, 0), (0, 0.008)
    assert not judged([long, usual, long], others)
    assert "round 2" in judged([long, long], others)
    assert "round 1" in judged([long], others, members=2)
    assert "round 1" in judged([long], (0, 0.001))


def test_an_update_ten_times_as_long_is_told_once():
    assert judged([(1.2, 0)] * 2, (0, 0.1)).count("12 times as long") == 1
    assert not judged([(0.9, 0)], (0, 0.1))


@pytest.mark.parametrize(
    ("own", "others", "noise", "more_steps", "size", "is_told"),
    [
        pytest.param(0.7, 1, 0.1, 1, 200, True, id="equal steps"),
        pytest.param(0.7, 1, 0.1, 12, 200, True, id="a short epoch"),
        pytest.param(0.7, 1, 0.1, 1000, 200, False, id="a long epoch"),
        pytest.param(0.7, 1, 0.1, None, 200, False, id="unknown steps"),
        pytest.param(0.7, 0.8, 0.1, 1, 200, False, id="all decay"),
        pytest.param(0.7, 1, 0.5, 1, 200, False, id="mostly learning"),
        pytest.param(0.97, 1, 0.01, 1, 200, False, id="slight"),
        pytest.param(0.7, 1, 0.1, 1, 10, False, id="few weights"),
    ],
)
def test_a_member_that_alone_shrinks_the_weights_is_told(own, others, noise, more_steps, size, is_told):
    learned = np.resize([noise, -noise], size)
    sent = own + learned
    watch = UpdateWatch(VectorLayout(size))
    watch.note_update(0, np.ones(size), sent, more_steps)
    warning = watch.warning_for(0, (sent + 2 * (others + learned)) / 3, 1 / 3, 2)
    assert "shrank the weights by 29%" in warning if is_told else warning is None


def test_updates_of_many_members_that_cancel_out_are_honest():
    assert not judged([(1, 0)], (-1 / 31, 0), members=32)


def test_with_unknown_steps_a_long_update_needs_a_second_sign():
    assert not judged([(1, 0), (1, 0.1)], (0.01, 0.01), more_steps=None)
    assert "in round 2" in judged([(1, 0), (0, 1)], (0.01, 0.01), more_steps=None)
    assert "in round 1" in judged([(20, 0)], (0, 0.2), more_steps=None)


def test_a_members_own_steps_limit_what_more_steps_can_explain():
    assert judged([(2, 0)], (0, 0.1), more_steps=15)
    assert not judged([(2, 0)], (0, 0.1), more_steps=25)


def test_statistics_on_another_scale_are_told():
    assert "this member's running statistics" in judged([(1, 0)], (0, 1), variances=(30, 1))
    assert "the others' running statistics" in judged([(1, 0)], (0, 1), variances=(1, 30))
    assert not judged([(1, 0)], (0, 1), variances=(0.9, 0.02))  # a member with few steps


def test_a_corrected_script_follows_a_refused_one_and_reads_of_its_update(tmp_path, monkeypatch):
    async def rounds(peer):
        link = link_of(peer.federation.task.task)
        checks = link.checks = ScriptChecks(peer, link, (), print)
        worker = LocalTraining(peer.trainer, 1, checks=checks)
        trained, _ = await trio.to_thread.run_sync(worker.train, 0, peer.initial.take(), np.inf, True)
        checks.note_event(RoundEnded(0, 0, ("b", "c"), {}, None, 0, False, weight=3))
        checks.note_average(0, (trained.vector + 2 * 0.05) / 3)
        link.refuse("over")

    def script(change):
        with p2pfl.join(folder, model) as federation:
            for _ in federation:
                model["w"] += change * len(list(federation.batches([1])))

    monkeypatch.setattr(SameCode, "compare", lambda _: trio.sleep(0))
    monkeypatch.setattr(peer_link, "PeerProcess", InThread)
    monkeypatch.setattr(InThread, "thread", None)
    monkeypatch.setattr(InThread, "act", lambda peer: trio.run(rounds, peer))
    model = {"w": np.zeros(1, np.float32)}
    folder = banks(tmp_path, model, clip_norm=1.0, local_steps=1)[0]
    with pytest.raises(RoundFailed, match=r"refused the update of round 1.*w is not finite"):
        script(np.nan)
    with pytest.warns(UserWarning, match="times as long") as caught, pytest.raises(InvalidConfig, match="over"):
        script(7)
    clipped, long = (str(each.message) for each in caught)
    assert "7 times as long as training.clip_norm" in clipped
    assert "20 times as long as the others'" in long


SCRIPT = """
import sys, numpy, p2pfl
folder, job, classes, rate = sys.argv[1:]
model = {"w": numpy.zeros(4, "float32")}
with p2pfl.join(folder, model, job=job, same={"classes": classes}) as federation:
    for round in federation:
        for _ in federation.batches([1]):
            model["w"] += float(rate)
print(model["w"][0])
"""


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("count", "averaging"), [(3, {}), (4, {"topology": "ring", "masks": "off"})])
def test_a_job_waits_while_a_member_mends_one_mistake_after_another(tmp_path, count, averaging):
    names = BANKS[:count]
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "old.py").write_text(f"{SCRIPT}pass")
    p2pfl.save_model({"w": np.zeros(4, np.float32)}, tmp_path / "start.safetensors")
    terms = {"training": {"rounds": 2, "local_steps": 1}, "averaging": averaging, "deadlines": {"silence": 55.0}}
    with Living(make_consortium(tmp_path, names)) as living, ExitStack() as cleanup:
        bank = living.start()["bank-a"]
        job = living.approve(
            bank.propose(task="script", start=str(tmp_path / "start.safetensors"), tell=print, **terms)
        )

        def start(name, file, classes, rate):
            command = [sys.executable, tmp_path / file, living.folders[name], job.id, classes, rate]
            script = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
            cleanup.enter_context(script)
            cleanup.callback(script.kill)
            return script

        others = [start(name, "train.py", "ab", "0.1") for name in names[:-1]]
        assert "same['classes'] differs from" in start(names[-1], "train.py", "ba", "0.1").communicate()[0]
        assert "w is not finite" in start(names[-1], "train.py", "ab", "nan").communicate()[0]
        last = start(names[-1], "old.py", "ab", "5").communicate()[0]
        assert "in the script old.py" in last
        assert "round 1 this member's update was 50 times" in last
        for script in others:
            output = script.communicate()[0]
            assert f"differs from that of {names[-1]} in the script train.py" in output
            assert float(output.split()[-1]) == pytest.approx(2 * (5 + 0.1 * (count - 1)) / count, abs=0.01)
        shown = "\n".join(describe_job(job))
        assert "WARNING: this member's code differs" in shown
        assert "same['classes']" not in shown
        assert "its process has failed" not in "".join(map(living.log, names))
