"""`federation.private` against a peer with a real account. The tests of `learning` bound each row's gradient."""

import math
import shutil
import warnings
from contextlib import closing, nullcontext
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import PeerFinished
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.node.disk.upload_log import UPLOAD_LOG_FILE
from p2pfl.node.jobs.training import run
from p2pfl.node.jobs.training.member_data import member_weight
from p2pfl.node.jobs.training.script.account import ScriptAccount
from p2pfl.node.jobs.training.script.checks import ScriptChecks
from p2pfl.node.jobs.training.script.messages import Hello, TrainAnswer, packed
from p2pfl.script import joined
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.links.alone.plan import plan_for
from p2pfl.script.links.peer_link import PeerLink
from p2pfl.script.links.ranks.link import RanksLink
from p2pfl.script.links.terms import read_terms
from p2pfl.script.privacy.gradient_watch import GradientWatch
from p2pfl.script.stops import ScriptStopped, stop
from tests.script.paying_peer import ROUNDS, STEPS, Paying, make_members, new_model, rows
from tests.script.stand_in import Crash, StandIn

pytestmark = pytest.mark.filterwarnings("ignore:.*budget for examples is spent")


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    return make_members(tmp_path_factory.mktemp("private"))


@pytest.fixture
def member(members, tmp_path, monkeypatch):
    return lambda index: Paying(shutil.copytree(members[index], tmp_path / str(index)), monkeypatch)


@pytest.fixture
def peer(member):
    return member(0)


def crash(*_):
    raise Crash


def test_each_step_is_paid_before_it_is_computed_and_a_repeated_round_counts_twice(peer):
    with pytest.raises(Crash):
        peer.script(crash)
    with pytest.warns(UserWarning, match="budget for examples is spent"):
        peer.script()
    assert peer.computed == [2, 2, 4, 4, 6, 6]
    assert [each.steps for each in peer.sent] == [STEPS, STEPS, 0]
    assert np.array_equal(peer.sent[2].vector, peer.sent[1].vector)


def stepping(peer, after_step, total_steps=ROUNDS):
    """Train without `with`, and step the scheduler after `federation.step()`. Return the rate of each private step."""
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    rates = []
    with closing(p2pfl.join(peer.folder, model, keep=[optimizer, schedule], total_steps=total_steps)) as federation:
        private = federation.private(rows(), cross_entropy)
        while not federation.is_finished:
            for _ in private:
                optimizer.step()
                rates += schedule.get_last_lr()
            federation.step()
            after_step(model)
            schedule.step()
    return rates


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
def test_the_guards_stay_armed_after_step_and_a_repeated_pass_costs_nothing(peer):
    with pytest.raises(InvalidConfig, match="total_steps is 6, and the job has 3 rounds"):
        stepping(peer, id, total_steps=6)
    with pytest.raises(InvalidConfig, match="another backward pass"):
        stepping(peer, lambda model: model.weight.sum().backward())
    assert peer.paid == 2 * STEPS
    assert stepping(peer, id) == [0.5] * STEPS
    assert [each.steps for each in peer.sent] == [STEPS, STEPS, 0]


def test_the_last_pass_after_an_early_end_computes_and_costs_nothing(peer, monkeypatch):
    result = {name: raw_of(tensor) for name, tensor in new_model().state_dict().items() if name != "seen"}
    monkeypatch.setattr(PeerLink, "load_last_average", lambda _, load: load(result) or result)
    peer.rounds = 1
    seen = []
    ended = peer.script(lambda federation, _: seen.append((federation.steps_done, federation.step())), total_steps=3)
    assert (seen, len(peer.computed), peer.paid) == ([(0, True), (2, True)], STEPS, STEPS)
    assert ended.model.weight.equal(new_model().weight)


def test_several_modules_are_refused(peer):
    with pytest.raises(InvalidConfig, match="no dict or list"), p2pfl.join(peer.folder, [new_model()]) as federation:
        federation.private(rows(), cross_entropy)


def test_a_restarted_peer_keeps_its_count_and_its_steps_and_a_seed_repeats_no_noise(peer):
    peer.rounds = 1
    seen = []
    for count in (400, 400, 900, 400):
        peer.script(lambda _, private: seen.append(private._rounds._gradients), rows(count))
    stored = peer.run.peer.count
    assert [(each.rate, each.divisor, each.noise.count) for each in seen] == [(0.25, 256, stored)] * ROUNDS
    assert peer.run.peer.weight == member_weight(peer.run.peer.federation.charter, stored)
    assert not np.isclose(peer.sent[0].vector, peer.sent[1].vector, rtol=0, atol=1e-6).all()
    assert peer.paid == ROUNDS * STEPS


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda _, private: list(private), "pays for 2 steps"),
        (lambda federation, _: federation.model(torch.ones(8)).sum().backward(), "another backward pass"),
        (lambda federation, _: federation.batches([1]), "draws its own batches"),
        (lambda federation, _: federation.model.seen.add_(1), "changed the buffer seen"),
        (lambda federation, _: federation.private(rows(), cross_entropy), "call it once"),
    ],
)
def test_a_mistake_ends_the_round_unsent(peer, mistake, message):
    peer.rounds = 1
    with pytest.raises(InvalidConfig, match=message):
        peer.script(mistake)
    assert not peer.sent
    peer.script().model(torch.ones(8)).sum().backward()  # After the job, the model is the script's again.


def test_steps_belong_into_rounds_and_rounds_need_steps(peer):
    with p2pfl.join(peer.folder, new_model()) as federation:
        private = federation.private(rows(), cross_entropy)
        assert len(private) == STEPS
        with pytest.raises(InvalidConfig, match="no round is under way"):
            list(private)
        with pytest.raises(InvalidConfig, match=r"federation\.private: the round has made no private step"):
            list(federation)
        assert not peer.sent
        for _ in federation:
            next(iter(private))
            torch.optim.SGD(federation.model.parameters(), lr=1.0).step()
        with pytest.raises(InvalidConfig, match="no round is under way"):
            list(private)
    assert peer.sent[0].steps == STEPS, "the true number stays here"


@pytest.mark.parametrize("lost", [{"paid_steps": 0}, {"noisy_count": None}])
def test_a_script_computes_nothing_for_an_unpaid_request(peer, monkeypatch, lost):
    paid = ScriptAccount.paid
    with monkeypatch.context() as patch:
        patch.setattr(ScriptAccount, "paid", lambda *arguments: replace(paid(*arguments), **lost))
        with pytest.raises(InvalidConfig, match="has not paid"):
            peer.script()
    assert not peer.computed
    peer.script()


def test_the_peer_refuses_a_script_of_another_release(peer):
    with closing(peer.connect()) as channel:
        channel.send(packed(Hello(40, False, {}, unit="row")) | {"release": "0.10.0"})
        assert "different releases" in channel.receive()["refusal"]


def test_the_peer_does_not_rely_on_the_script_s_checks(peer):
    with closing(peer.connect()) as channel:
        channel.send(packed(Hello(40, False, {})))
        assert "federation.private" in channel.receive()["refusal"]
    with closing(peer.connect()) as channel:
        channel.send(packed(Hello(40, False, {}, unit="row")))
        channel.receive()
        channel.send(packed(TrainAnswer(0.5, steps=1)))
        channel.receive()
        channel.send(packed(TrainAnswer(None)))
        assert "no private step" in channel.receive()["refusal"]
    assert [each.loss for each in peer.sent] == [None]
    peer.script()


def test_a_script_that_is_gone_before_its_request_costs_nothing(peer):
    with closing(peer.connect()) as first, closing(peer.connect()) as gone:
        gone.send(packed(Hello(40, False, {}, unit="row")))
        gone.close()  # while the peer still waits for the first one's hello
        first.close()
    peer.script()
    assert len(peer.computed) == ROUNDS * STEPS


@pytest.mark.parametrize("count", [0, 1001])
def test_no_row_ends_a_training_even_if_warnings_are_errors(peer, capsys, count):
    dataset = rows(count)  # Without DP, the weights would refuse both numbers.
    dataset.tensors[0][::3] = math.nan
    with warnings.catch_warnings(action="error"):
        federation = peer.script(lambda federation, _: federation.report(math.nan), dataset, evaluate=crash)
    assert [(each.loss, each.steps) for each in peer.sent] == [(None, STEPS)] * ROUNDS
    assert np.isfinite(peer.sent[-1].vector).all()
    assert federation.model.training
    told = capsys.readouterr().err
    assert "evaluate= has failed" in told
    assert "federation.private: " in told


@pytest.mark.parametrize("metrics", [{"lift": 2}, {"loss": math.nan, "examples": 0}])
def test_the_others_cannot_tell_that_a_result_has_no_check(peer, metrics):
    with warnings.catch_warnings(action="error"):
        peer.script(evaluate=lambda _: metrics)
    assert [each.steps for each in peer.sent] == [STEPS] * ROUNDS


def test_it_learns_and_gives_the_hashes_of_same(peer, monkeypatch):
    for seed, module in enumerate(("node.jobs.training.member_data", "script.privacy.steps")):  # count and steps
        monkeypatch.setattr(f"p2pfl.{module}.os", Mock(urandom=np.random.default_rng(seed).bytes))
    dataset = rows(900)
    federation = peer.script(dataset=dataset, same={"classes": [0, 1]})
    inputs, targets = dataset.tensors
    assert (federation.model(inputs).argmax(1) == targets).float().mean() > 0.9
    assert list(peer.link.hello.same) == ["classes"]
    assert federation.verdict == "bounded by noise"
    assert "treats each row by itself" in federation.verdict_reason


def test_a_dataset_with_persons_needs_their_ids(member):
    peer = member(2)
    with pytest.raises(InvalidConfig, match=r"give federation\.private or the callback persons="):
        peer.script()
    federation = peer.script(persons=list("abcd") * 10)
    assert peer.run.peer.data.count() == 4
    assert "any one person" in federation.verdict_reason
    assert len(peer.computed) == ROUNDS * STEPS


@pytest.mark.parametrize(("first", "other"), [(None, range(40)), (range(40), None)])
def test_a_job_keeps_its_unit(peer, first, other):
    peer.rounds = 1
    with pytest.raises(Crash):
        peer.script(crash, persons=first)
    for _start_of_the_peer in range(2):
        with pytest.raises(InvalidConfig, match="persons="):
            peer.script(persons=other)
        peer.script(persons=first)


def test_earlier_gradients_do_not_get_into_the_job(peer):
    model = new_model()
    used = torch.optim.SGD(model.parameters(), momentum=0.9)
    model(torch.ones(8)).sum().backward()
    used.step()
    with p2pfl.join(peer.folder, model, keep=[used]) as federation, pytest.raises(InvalidConfig, match="earlier steps"):
        federation.private(rows(), cross_entropy)
    with p2pfl.join(peer.folder, model, keep=[torch.optim.Adagrad(model.parameters())]) as federation:
        federation.private(rows(), cross_entropy)
        assert model.weight.grad is None
        with pytest.raises(InvalidConfig, match="earlier steps"):
            used.step()


def test_what_cannot_be_private_is_refused_before_the_peer_starts(peer, monkeypatch):
    peer.connect = crash

    def join(model):
        with p2pfl.join(peer.folder, model) as federation:
            list(federation)

    with pytest.raises(InvalidConfig, match="before the loop write private ="):
        join(new_model())
    with pytest.raises(InvalidConfig, match="other frameworks"):
        join({name: value.numpy() for name, value in new_model().state_dict().items()})
    with pytest.raises(InvalidConfig, match="before the loop write private ="):
        TrainerRounds(peer.folder, new_model(), planned_steps=6, keep=[], options={})
    with pytest.raises(InvalidConfig, match="public constants"):
        p2pfl.secure_sum({"count": 3}, folder=peer.folder)
    with p2pfl.join(peer.folder, new_model()) as federation:
        federation.model.norm = nn.BatchNorm1d(2).requires_grad_(False)
        with pytest.raises(InvalidConfig, match=r"norm: .*GroupNorm"):
            federation.private(rows(), cross_entropy)
    ranks = Mock(RanksLink, is_first_rank=True, terms=lambda: read_terms(peer.home().charter_path))
    monkeypatch.setattr(joined, "link_for", lambda *_: nullcontext(ranks))
    with pytest.raises(InvalidConfig, match="several ranks"):
        join(new_model())


def test_private_needs_a_job_with_dp_unless_that_only_evaluates():
    model = new_model()
    with StandIn(model, 0).as_peer(), p2pfl.join("bank", model) as federation:
        federation.private(rows(), cross_entropy)
    with (
        StandIn(model, 1).as_peer(),
        p2pfl.join("bank", model) as federation,
        pytest.raises(InvalidConfig, match="--epsilon"),
    ):
        federation.private(rows(), cross_entropy)


def test_an_unlisted_optimizer_goes_on_after_a_restart(peer):
    def script(crashes_in):
        optimizer = torch.optim.Adam((model := new_model()).parameters())
        with p2pfl.join(peer.folder, model) as federation:
            private = federation.private(rows(), cross_entropy)
            for round in federation:
                if round == crashes_in:
                    raise ZeroDivisionError
                for _ in private:
                    optimizer.step()
        return {int(each["step"]) for each in optimizer.state.values()}

    peer.rounds = 2
    with pytest.raises(ZeroDivisionError):
        script(crashes_in=1)
    assert script(crashes_in=None) == {2 * STEPS}


@pytest.mark.parametrize("is_listed", [False, True])
def test_a_schedule_that_follows_a_metric_stops_the_script(peer, is_listed):
    model = new_model()
    schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(torch.optim.SGD(model.parameters()))
    with (
        p2pfl.join(peer.folder, model, keep=schedule if is_listed else ()) as federation,
        pytest.raises(ScriptStopped, match="fixed schedule"),
    ):
        federation.private(rows(), cross_entropy)
        next(iter(federation))


def test_a_later_schedule_that_follows_a_metric_is_stopped_before_it_steers(peer):
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau

    def steer(federation, _):
        plateau(torch.optim.SGD(new_model().parameters())).step(1.0)
        with pytest.raises(ScriptStopped, match="fixed schedule"):
            plateau(torch.optim.SGD(federation.model.parameters())).step(1.0)

    step = plateau.step
    with pytest.raises(ScriptStopped):
        peer.script(steer)
    assert (peer.sent, plateau.step) == ([], step)


def test_a_shrunk_gradient_under_adam_does_not_excuse_one_under_sgd(monkeypatch):
    watch = GradientWatch(model := nn.Linear(1, 1, bias=False))

    def step(optimizer):
        watch.arm()
        model.weight.grad = torch.ones(1, 1)
        watch.note_gradient()
        model.weight.grad /= 1000
        try:
            optimizer(model.parameters()).step()
        finally:
            watch.release()

    with pytest.warns(p2pfl.ScriptWarning):
        step(torch.optim.Adam)
    monkeypatch.setattr("p2pfl.script.stops.standing.hides_rows", True)
    with pytest.raises(ScriptStopped, match="--allow gradient-shrunk"):
        step(torch.optim.SGD)


def test_a_job_from_an_earlier_release_still_sends_no_hash_of_same(peer, monkeypatch):
    monkeypatch.setattr("p2pfl.script.links.peer_link.progress_in", lambda _: Mock(rounds=1))
    peer.rounds = 1
    for _ in range(2):
        peer.script(same={"classes": [0, 1]})
        assert not peer.link.hello.same


def test_a_job_from_an_earlier_release_stops_for_a_mistake_and_goes_on_once_that_is_allowed(peer, monkeypatch):
    monkeypatch.setattr("p2pfl.script.links.peer_link.progress_in", lambda _: Mock(rounds=1))
    peer.rounds = 1

    def err(*_):
        stop(Mistake("gradients-missed", "it is odd", "mend it"))

    with pytest.raises(ScriptStopped, match="--allow gradients-missed"):
        peer.script(err)
    assert not peer.sent
    p2pfl.allow("gradients-missed")
    with pytest.warns(p2pfl.ScriptWarning, match="it is odd"):
        peer.script(err)
    assert len(peer.sent) == 1


def test_class_weights_move_the_sum_by_one_clip_at_most(peer):
    dataset = rows()
    labels = dataset.tensors[1]
    labels[0], labels[1:] = 0, 1
    with p2pfl.join(peer.folder, new_model()) as federation:
        clipped = federation.private(dataset, nn.CrossEntropyLoss(torch.tensor([200.0, 1])))._rounds._gradients.clipped
        moved = clipped.sum(torch.arange(40)) - clipped.sum(torch.arange(1, 40))
    assert 0.1 < np.linalg.norm(moved.numpy() / CLIP_UNITS) < 1.0001


def test_the_ledger_does_not_show_what_held_out_rows_have_rejected(peer, monkeypatch):
    ending = Mock(shared=None, finished=PeerFinished("done", ROUNDS, agreed=True, reason=""))
    ending.peer.home.run_path = peer.folder
    ending._judge.return_value = ("rejected",)
    monkeypatch.setattr(run, "save_average", Mock())
    run._Run._end(ending, is_training=False)
    assert ending.recorder.record.call_args.args[0].agreed


def test_a_check_alone_makes_the_job_s_steps_and_spends_nothing(member, tmp_path, monkeypatch):
    peer = member(2)
    peer.connect = crash
    monkeypatch.setattr(Paying, "paid", 0)
    for key, value in plan_for(p2pfl.Consortium(peer.folder), None, None).save(tmp_path).items():
        monkeypatch.setenv(key, value)
    with pytest.raises(InvalidConfig, match="persons="):
        peer.script()
    peer.script(persons=range(40))
    assert len(peer.computed) == ROUNDS * STEPS
    assert not list(peer.folder.rglob(UPLOAD_LOG_FILE))


@pytest.mark.parametrize(("round", "warns"), [(0, True), (ROUNDS - 1, False)])
def test_a_member_is_not_blamed_when_the_others_may_have_spent_their_budgets(peer, round, warns):
    charter = read_terms(peer.home().charter_path).charter
    checks = Mock(_charter=charter, _ended=Mock(round=round, heard=("b", "c")), _own_share=lambda _: 1 / 3)
    ScriptChecks.note_average(checks, round, np.zeros(1))
    assert checks._warn.called == warns
