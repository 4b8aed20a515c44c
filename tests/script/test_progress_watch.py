"""A script of any framework is told if it ignores the averages, or if the last model has lost the training."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.script.mistakes.progress_watch import ProgressWatch
from tests.models.joining import banks
from tests.script.linear_members import SIZE, Member, model_of_zeros, peer_with_others
from tests.script.stand_in import Crash, StandIn


@pytest.mark.parametrize("batch", [100, 200])
@pytest.mark.parametrize("kind", ["nest", "module"])
def test_a_script_that_trains_on_from_its_own_weights_is_reported_once(kind, batch):
    member = Member(0, batch=batch)
    own = np.zeros(SIZE)
    model = model_of_zeros() if kind == "module" else {"weights": torch.zeros(SIZE)}
    with (
        pytest.warns(UserWarning, match="in round 3 the model jumped back") as caught,
        peer_with_others(8, batch=batch).as_peer(),
        p2pfl.join("bank", model) as federation,
    ):
        for _ in federation:
            own = member.trained(own)
            federation.model["weights"].data.copy_(torch.from_numpy(own))
    assert [each.filename for each in caught] == [__file__]


@pytest.mark.parametrize(("steps", "batch"), [(1, 16), (5, 200), (50, 16)])
def test_an_honest_script_is_not_blamed_although_it_returns_to_its_own_weights(steps, batch):
    member = Member(0, steps, batch)
    model = {"weights": np.zeros(SIZE, np.float32)}
    with peer_with_others(15, steps=steps, batch=batch).as_peer() as peer, p2pfl.join("bank", model) as federation:
        for _ in federation:
            model["weights"] = member.trained(model["weights"])
    assert len(peer.answers) == 15


def blamed_under_schedule(seed, rate, *, trains_alone):
    """Return whether the first of three members with unequal steps is blamed in 15 rounds."""
    random = np.random.default_rng(seed)
    optima = random.normal(size=SIZE) + random.normal(size=(3, SIZE))
    curvatures = random.uniform(0.1, 1, (3, SIZE))
    average, trained = np.zeros(SIZE), np.zeros((3, SIZE))
    watch = ProgressWatch()
    for round in range(15):
        trained[int(trains_alone) :] = average
        trained += rate(round) * np.array([[0.6], [0.3], [0.1]]) * curvatures * (optima - trained)
        before, after = ({"weights": raw_of(torch.tensor(each))} for each in (average, trained[0]))
        watch.note_round(round, before, after, buffers=())
        if watch.trains_alone:
            return True
        average = trained.mean(axis=0)
    return False


@pytest.mark.parametrize("trains_alone", [False, True])
@pytest.mark.parametrize(
    "rate",
    [lambda round: np.cos(np.pi * round / 30) ** 2, lambda round: 1 - round / 15, lambda round: 0.7**round],
    ids=["cosine", "linear", "exponential"],
)
def test_a_falling_learning_rate_neither_blames_a_script_nor_hides_its_fault(rate, trains_alone):
    blamed = sum(blamed_under_schedule(seed, rate, trains_alone=trains_alone) for seed in range(5))
    assert blamed >= 4 if trains_alone else blamed == 0


@pytest.mark.parametrize(("numbers", "trains_alone"), [((0, 1, 2), True), ((0, 1, 3), False)])
def test_only_rounds_in_a_row_count(numbers, trains_alone):
    watch = ProgressWatch()
    for count, number in enumerate(numbers):
        average = raw_of(torch.full((999,), count / 2, dtype=torch.bfloat16))
        trained = raw_of(torch.full((999,), count + 1.0))
        watch.note_round(number, {"weights": average}, {"weights": trained}, buffers=())
    assert watch.trains_alone == trains_alone


@pytest.mark.parametrize("crash_before", [None, 3])
def test_a_member_that_trains_is_told_if_it_ends_with_the_model_of_those_that_do_not(crash_before):
    def average(_, trained):
        is_last = len(peer.numbers) == 1
        return trained / 100 if is_last else trained / 3

    def script():
        with p2pfl.join("bank", model) as federation:
            for _ in federation:
                model["weights"] += 1

    model = {"weights": np.zeros(SIZE, np.float32)}
    peer = StandIn(model_of_zeros(), 4, average, crash_before)
    with peer.as_peer():
        if crash_before:
            with pytest.raises(Crash):
                script()
        with pytest.warns(UserWarning, match="the last model has lost most of the training") as caught:
            script()
    assert [each.filename for each in caught] == [__file__]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_beside_real_peers_whose_scripts_do_not_train_only_the_one_that_does_is_told_of_the_fall(tmp_path):
    averaging = {"bounds": "measured", "trained_only": False}  # Else no sum would be opened.
    folders = banks(tmp_path, {"weights": np.full(SIZE, 0.1, np.float32)}, averaging)

    def script(folder):
        model = {"weights": np.zeros(SIZE, np.float32)}
        with p2pfl.join(folder, model) as federation:
            for _ in federation:
                if folder == folders[0]:
                    model["weights"] += 1
        return model["weights"].max()

    with pytest.warns(UserWarning, match="p2pfl.join") as caught, ThreadPoolExecutor() as threads:
        assert max(threads.map(script, folders)) < 0.2
    assert sum("has lost most of the training" in str(each.message) for each in caught) == 1
