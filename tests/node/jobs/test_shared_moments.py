"""The way of Adam's second moments through a peer: from its script's answer into the sum, and back into a request."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.core.trace import Bounded, Bounding, RoundEnded
from p2pfl.core.vector_layout import VectorLayout
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.model_state import ModelState
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.jobs.training.round_log import RoundLog
from p2pfl.node.jobs.training.script.messages import Train, TrainAnswer
from p2pfl.node.jobs.training.script.update_fault import update_fault
from p2pfl.node.jobs.training.setup import Peer, plan_for
from p2pfl.script.links import opening, peer_link
from tests.models.joining import InThread, banks
from tests.node.jobs.peers import found
from tests.pump import GroupPump
from tests.script.pipes import Pipes

FULL = RoundEnded(0, 1.0, ("m1", "m2"), {}, 1.0, 0.0, settling=False, outcome="full", steps=2)


@pytest.mark.filterwarnings("ignore:p2pfl")
@pytest.mark.parametrize("is_remote", [False, True])
def test_only_averaged_parameters_have_moments_and_only_the_optimizer_gets_them(tmp_path, monkeypatch, is_remote):
    def rounds(peer):
        span = peer.trainer.layout.span("moments")
        vector = peer.initial.take()
        for round, members in enumerate((0, 0, 16, 0)):
            vector = peer.trainer.train(vector, round, members=members).vector
            sent.append(vector[span].copy())
            vector[span] = [1, 0, 1, 1, 1, 0]

    sent = []
    frozen, personal = nn.Linear(3, 3).requires_grad_(False), nn.Linear(2, 4)
    model = nn.Sequential(frozen, nn.Linear(3, 2, bias=False), nn.BatchNorm1d(2, affine=False), personal)
    training = {"algorithm": "partial-sharing", "options": {"personal": ["3"]}, "clip_norm": 0.01}
    folder = banks(tmp_path, model, {"clip": 8.0}, rounds=4, share_moments=True, **training)[0]
    monkeypatch.setattr(peer_link, "PeerProcess", InThread)
    monkeypatch.setattr(InThread, "thread", None)
    monkeypatch.setattr(InThread, "act", rounds)
    if is_remote:
        monkeypatch.setenv("P2PFL_VIA", "pipes")
        monkeypatch.setattr(opening, "run_command", Pipes(lambda job: peer_link.open_link(folder, job)).dial)
    optimizer = torch.optim.Adam(model.parameters())
    with p2pfl.join(folder, model) as federation:
        for round in federation:
            if round == 3:
                break
            model[1].weight.grad = torch.full((2, 3), float(round == 0))
            for _ in range(10):
                optimizer.step()
    assert sent[0] == pytest.approx([8 / 128] * 5 + [0])
    assert sent[1] == pytest.approx(sent[0])
    assert (sent[2][0] / sent[2][1]) ** 4 == pytest.approx(2 * 16, rel=1e-4)


@pytest.mark.filterwarnings("ignore:p2pfl")
@pytest.mark.parametrize(
    ("kind", "options", "gradient", "is_noise"),
    [("SGD", {}, 1.0, True), ("Adam", {"amsgrad": True}, 1.0, True), ("AdamW", {}, 0.0, False)],
)
def test_only_a_member_without_plain_adam_sends_noise(tmp_path, monkeypatch, kind, options, gradient, is_noise):
    def rounds(peer):
        vector = peer.trainer.train(peer.initial.take(), 0).vector
        sent.extend(vector[peer.trainer.layout.span("moments")])
        peer.trainer.train(vector, 1)

    sent = []
    model = nn.Linear(3, 2)  # Its bias is never trained.
    folder = banks(tmp_path, model, {}, rounds=2, share_moments=True)[0]
    monkeypatch.setattr(peer_link, "PeerProcess", InThread)
    monkeypatch.setattr(InThread, "thread", None)
    monkeypatch.setattr(InThread, "act", rounds)
    optimizer = getattr(torch.optim, kind)(model.parameters(), 0.1, **options)
    with p2pfl.join(folder, model) as federation:
        for round in federation:
            if round == 1:
                break
            model.weight.grad = torch.full((2, 3), gradient)
            optimizer.step()
    assert [value != 0 for value in sent] == [is_noise] * 10


@pytest.fixture
def peer(tmp_path):
    return Peer.prepare(found(tmp_path, 4, "quadratics", {"training": {"clip_norm": 0.01}}, data=[{}] * 4)[0])


@pytest.mark.parametrize(
    ("events", "members"),
    [
        ([FULL], 3),
        ([Bounded(0, Bounding.UPDATE), FULL], 3),
        ([Bounded(0, Bounding.AVERAGE), FULL], 0),
        *(([replace(FULL, outcome=outcome)], 0) for outcome in ("late", "partial", "void", "skip")),
    ],
)
def test_only_an_unclipped_sum_with_this_member_counts_also_after_a_restart(peer, tmp_path, events, members):
    log = RoundLog(tmp_path, peer.federation.charter, "m0", peer.plan, None)
    for event in events:
        log.note(event)
    for each in (log, RoundLog(tmp_path, peer.federation.charter, "m0", peer.plan, None)):
        assert (each.members_with_me(0), each.members_with_me(1)) == (members, 0)


@pytest.mark.parametrize("round", [0, 60], ids=["in training", "after it"])
def test_the_bounds_cover_the_model_and_not_the_moments(peer, round):
    plan = plan_for(peer.federation.charter, peer.started.peer, peer.federation.task.task, VectorLayout(2, moments=2))
    start = np.zeros(4, np.float32)
    bounds = Bounds(plan, start, peer.masks(), WEIGHT_ONE)
    honest = np.array([0, 0.01, 9, 9], np.float32)
    assert bounds.step(honest, round, ModelState(start))[0] is honest
    assert bounds.step(np.array([0, 9, 0, 0], np.float32), round, ModelState(start))[0][1] < 1


def test_unequal_moments_do_not_make_a_group_look_far_apart():
    class WithMoments(GroupPump):
        masked = True

        def plan(self, place):
            return replace(super().plan(place), norm_bound=NormBound(9.0, 8, moments=2), tail_length=2)

        def step(self, place, *_):
            return np.float32([place] + 7 * [0] + 2 * [2 * place])

    pump = WithMoments(4, rounds=1)
    pump.start()
    pump.run()
    assert pump.nodes[0].rounds[0].distance == pytest.approx(1.5 / 10**0.5, rel=1e-4)


def test_moments_of_another_length_are_refused(peer):
    request = Train(1, {"w": RawTensor.of(np.ones((2, 3), np.float32))}, moment_names=["w"])
    answer = TrainAnswer(None, request.tensors, moments=RawTensor.of(np.ones(4, np.float32)))
    assert "do not fit the model" in update_fault(request, answer, peer.federation.charter, ["w"])
