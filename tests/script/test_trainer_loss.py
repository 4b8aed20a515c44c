"""The parts of DP-SGD in trainers that need neither library."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, normalize
from torch.optim.lr_scheduler import ChainedScheduler, CosineAnnealingLR, LRScheduler
from torch.utils.data import (
    ChainDataset,
    DataLoader,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
    default_collate,
)

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.dp_sgd.autograd_check import NotIsolated
from p2pfl.learning.dp_sgd.isolated_model import without_traces
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.node.disk.count_file import kept_count
from p2pfl.script.callbacks.private_job import PrivateJob, has_dp_sgd
from p2pfl.script.callbacks.private_loader import stand_in_loader, verify_loader, with_lengths_of
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.links.peer_link import PeerLink
from p2pfl.script.links.terms import read_terms
from p2pfl.script.privacy.between_rows import coupling_of
from p2pfl.script.privacy.trainer_loss import TrainerLoss, arguments_of
from tests.script.paying_peer import ROUNDS, PayingOnce, make_members, new_model, rows
from tests.script.stand_in import StandIn

ROW = arguments_of(default_collate)([(torch.zeros(8), 0)])
WEIGHTS = torch.tensor([1.0, 5.0])


def loss_of(model, criterion=cross_entropy, optimizers=(), schedules=(), holders=(), unsearched=list):
    return TrainerLoss(
        model, lambda batch: criterion(model(batch[0]), batch[1]), optimizers, schedules, holders, unsearched
    )


def contrastive(outputs, _):
    return cross_entropy(normalize(outputs) @ normalize(outputs).T, torch.arange(len(outputs)))


@pytest.mark.parametrize(
    ("criterion", "coupling"),
    [
        (cross_entropy, "none"),
        (nn.CrossEntropyLoss(reduction="sum"), "none"),
        (lambda outputs, labels: (WEIGHTS[labels] * cross_entropy(outputs, labels, reduction="none")).mean(), "none"),
        (lambda outputs, labels: cross_entropy(outputs + torch.randn_like(outputs), labels), "none"),
        (nn.CrossEntropyLoss(WEIGHTS), "weights"),
        (contrastive, "terms"),
        (lambda outputs, labels: contrastive(outputs + torch.randn_like(outputs), labels), "terms"),
        (lambda outputs, labels: cross_entropy(outputs, labels) + 100 * outputs.var(0, correction=0).sum(), "terms"),
    ],
)
def test_a_loss_between_rows_is_told_from_one_with_a_term_for_each(criterion, coupling):
    assert coupling_of(loss_of(new_model(), criterion), ROW) == coupling


def cox(risks, times, events, slack=0.0):
    order = times.argsort(descending=True)
    risks, events = risks[order, 0], events[order]
    return -((risks - (risks.exp().cumsum(0) + slack).log()) * events).sum() / events.sum()


def triplets(outputs, _, labels):
    distances = (outputs[:, None] - outputs).square().sum(2)
    same = labels[:, None] == labels
    is_triplet = (same & ~torch.eye(len(labels), dtype=torch.bool))[:, :, None] & ~same[:, None]
    return ((distances[:, :, None] - distances[:, None] + 1).relu() * is_triplet).sum()


@pytest.mark.parametrize("criterion", [cox, lambda *parts: cox(*parts, slack=1e-7), triplets])
def test_terms_are_found_that_need_two_rows_with_one_label(criterion):
    model = new_model()
    loss = TrainerLoss(model, lambda batch: criterion(model(batch[0]), *batch[1:]), (), (), (), list)
    assert coupling_of(loss, arguments_of(default_collate)([(torch.zeros(8), torch.zeros(()), 0)])) == "terms"


def test_a_penalty_on_the_weights_couples_no_rows():
    model = new_model()

    def penalized(outputs, labels):
        return cross_entropy(outputs, labels, reduction="sum") + 10 * model.weight.square().sum()

    assert coupling_of(loss_of(model, penalized), ROW) == "none"


def test_a_classifiers_scores_are_found_behind_its_loss():
    model = nn.ModuleDict({"body": nn.Linear(8, 4), "head": nn.Linear(4, 2), "criterion": nn.CrossEntropyLoss()})
    loss = TrainerLoss(
        model, lambda batch: model.criterion(model.head(model.body(batch[0])), batch[1]), (), (), (), list
    )
    outputs = loss(**ROW)
    assert cross_entropy(outputs["logits"], ROW["labels"]) == outputs["loss"]


def test_what_a_row_writes_into_the_trainer_is_undone_but_its_data_is_not_searched():
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    schedule = CosineAnnealingLR(optimizer, 5)
    trainer = {"seen": [], "data": []}
    loss = loss_of(model, cross_entropy, [optimizer], [schedule], [trainer], lambda: [trainer["data"]])
    optimizer.load_state_dict(optimizer.state_dict())  # as at a restart
    with without_traces(model, loss):
        trainer["seen"].append(1)
        trainer["data"].append(1)
        optimizer.param_groups[0]["lr"] = schedule.last_epoch = 3
    assert trainer == {"seen": [], "data": [1]}
    assert (optimizer.param_groups[0]["lr"], schedule.last_epoch) == (0.1, 0)


class AfterWarmUp(LRScheduler):
    def __init__(self, parts):
        (self.after,), self.optimizer = parts, parts[0].optimizer

    def step(self):
        self.after.step()


@pytest.mark.parametrize("outer", [ChainedScheduler, AfterWarmUp])
def test_a_validation_leaves_no_trace_in_the_parts_of_a_schedule(outer):
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    inner = CosineAnnealingLR(optimizer, 5)
    schedule = outer([inner])
    optimizer.step()
    with without_traces(model, loss_of(model, cross_entropy, [optimizer], [schedule])):
        schedule.step()
    assert inner.last_epoch == 0


def test_a_search_within_another_is_no_change_to_warn_of():
    model = new_model()
    loss = loss_of(model, cross_entropy, [torch.optim.SGD(model.parameters(), 0.1)])
    with without_traces(model, loss) as state, without_traces(loss):  # as in the validation of a `Trainer`
        pass
    assert not state.changed


def test_a_loss_that_sets_the_learning_rate_is_refused():
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loss = loss_of(model, lambda *_: optimizer.param_groups[0].update(lr=0.5), [optimizer])
    with pytest.raises(NotIsolated, match="the optimizer's lr"), without_traces(loss):
        loss(**ROW)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"sampler": WeightedRandomSampler([1] * 40, 40)}, "WeightedRandomSampler"),
        ({"sampler": SubsetRandomSampler(range(20))}, "SubsetRandomSampler"),
        ({"sampler": RandomSampler(range(20))}, "RandomSampler"),
        ({"sampler": RandomSampler(rows(), replacement=True)}, "RandomSampler"),
        ({"batch_sampler": [[0, 1]]}, "the sampler list"),
        ({"batch_size": None}, "whole batches"),
        ({"dataset": ChainDataset([])}, "a stream"),
    ],
)
def test_a_loader_that_does_not_give_each_row_once_is_refused(options, words):
    with pytest.raises(InvalidConfig, match=words):
        verify_loader(DataLoader(**{"dataset": rows()} | options))


def test_while_schedules_are_built_no_loader_shows_the_number_of_rows():
    loader = DataLoader(rows(81), 4)
    with with_lengths_of(stand_in_loader(5, 4, dict), loader.dataset):
        assert (len(loader), len(loader.dataset), len(rows(3))) == (5, 20, 3)
    assert (len(loader), len(loader.dataset)) == (21, 81)


def test_only_a_schedule_gets_a_length_of_the_stand_ins_dataset():
    stand_in = stand_in_loader(5, 4, dict)
    with with_lengths_of(stand_in, rows()):
        assert len(stand_in.dataset) == 20
    assert list(stand_in) == [{}] * len(stand_in) == [{}] * 5
    with pytest.raises(TypeError, match="hides the number of rows"):
        len(stand_in.dataset)


def test_a_job_without_dp_sgd_is_told_before_joining(tmp_path):
    with StandIn(new_model(), 2).as_peer() as peer:
        assert not has_dp_sgd(tmp_path, None)
    assert not peer.answers


@pytest.fixture
def peer(tmp_path, monkeypatch):
    return PayingOnce(make_members(tmp_path, batch_size=8, steps_max=10)[0], monkeypatch)


def least_trainer(folder, before_connecting=lambda job: None):
    """Return the steps of each round."""
    model = new_model()
    assert has_dp_sgd(folder, None)
    job = PrivateJob(folder, model, DataLoader(rows()), {})
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    job.prepare(loss_of(model, optimizers=[optimizer]), [optimizer])
    before_connecting(job)
    rounds = TrainerRounds(folder, model, [optimizer], job.total, {}, private=job)
    ends = []
    while not rounds.is_finished:
        rounds.begin_batch()
        job.step()
        optimizer.step()
        rounds.steps.count()
        if rounds.steps.is_round_due():
            ends.append(rounds.steps.done)
            rounds.next_round(None)
    rounds.finish()
    return ends


def test_a_trainer_and_its_peer_use_one_noisy_count(peer, monkeypatch):
    counts = iter(range(24, 1000, 8))
    monkeypatch.setattr(ExampleNoise, "draw_count", lambda *_: next(counts))
    assert least_trainer(peer.folder) == [3, 6, 9]
    assert len(peer.sent) == ROUNDS
    restarted = PrivateJob(peer.folder, new_model(), DataLoader(rows(400)), {})
    restarted.lifetime.close()
    assert restarted.steps == 3


def test_a_trainer_that_has_planned_with_a_second_count_makes_no_step(peer, monkeypatch):
    def forget(job):
        job.session.private.planned_count = None  # The peer then draws its own.

    counts = iter(range(24, 1000))
    monkeypatch.setattr(ExampleNoise, "draw_count", lambda *_: next(counts))
    with pytest.raises(InvalidConfig, match="other steps than the trainer has planned with"):
        least_trainer(peer.folder, forget)
    assert not peer.sent


def test_a_count_that_was_drawn_for_another_epsilon_reaches_no_peer(peer):
    def plan_under_earlier_charter(job):
        charter, private = job.session.terms.charter, job.session.private
        examples = charter.privacy.examples.model_copy(update={"epsilon": 8.0})
        earlier = type(charter).model_validate(
            dict(charter) | {"privacy": charter.privacy.model_copy(update={"examples": examples})}
        )
        private.plan_with(private.planned_count, earlier, is_stored=False)

    with pytest.raises(InvalidConfig, match="other steps than the trainer has planned with"):
        least_trainer(peer.folder, plan_under_earlier_charter)
    assert kept_count(peer.home().run_path, read_terms(peer.home().charter_path).charter.hash()) is None


@pytest.mark.parametrize("stored", [None, 24])
def test_the_stored_count_of_an_earlier_charter_gives_no_capacity(stored, peer, monkeypatch):
    terms, jobs = PeerLink.terms, []
    monkeypatch.setattr(PeerLink, "terms", lambda link: replace(terms(link), noisy_count=stored))
    least_trainer(peer.folder, jobs.append)
    assert jobs[0].session.private._gradients.noise.has_capacity == (stored is None)


def test_a_schedule_that_ends_before_the_job_is_refused():
    schedule = CosineAnnealingLR(torch.optim.SGD(new_model().parameters(), 0.1), 5)
    job = SimpleNamespace(session=SimpleNamespace(training=SimpleNamespace(rounds=3)))
    PrivateJob.verify_schedule(job, schedule, 5, "size it")
    with pytest.raises(InvalidConfig, match="CosineAnnealingLR that ends after 5 of the job's 6"):
        PrivateJob.verify_schedule(job, schedule, 6, "size it")
