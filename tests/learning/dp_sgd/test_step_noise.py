"""Threads draw a step's noise ahead, and none of it serves twice."""

import os
import threading

import pytest
import torch
from torch import nn

from p2pfl.learning import cpu_limit
from p2pfl.learning.dp_sgd import arithmetic, step_noise, steps
from p2pfl.learning.dp_sgd.noisy_sum import DEVIATION
from tests.learning.dp_sgd.sums import engine


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(step_noise, "PIECE", 100)


def test_no_piece_repeats_within_a_step_or_after_one_that_has_failed(monkeypatch):
    drawn, take = [], steps.Gaussian.take
    monkeypatch.setattr(steps.Gaussian, "take", lambda *given: drawn.append(values := take(*given)) or values)
    used = []
    monkeypatch.setattr(steps, "add_noise", lambda _, noise, __: used.append(noise.clone()) or 1.0)
    private = engine(nn.Linear(16, 100))
    private.step()
    with monkeypatch.context() as failing:
        failing.setattr(private.clipped, "sum", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            private.step()
    lost = {tuple(each) for each in drawn}
    private.step()
    pieces = [tuple(piece.tolist()) for noise in used for piece in noise.split(100)]
    assert len(set(pieces)) == len(pieces) == 34
    assert lost.isdisjoint(pieces[17:])
    assert set(pieces) <= {tuple(each) for each in drawn}
    assert torch.cat(used).double().std() == pytest.approx(DEVIATION, rel=0.1)
    assert not [each for each in threading.enumerate() if each.name.startswith("p2pfl-noise")]


def test_the_noise_is_drawn_while_the_gradients_are_computed(monkeypatch):
    has_drawn, take = threading.Event(), steps.Gaussian.take
    monkeypatch.setattr(steps.Gaussian, "take", lambda *given: has_drawn.set() or take(*given))
    private = engine(nn.Linear(16, 100))
    own_sum, has_overlapped = private.clipped.sum, []
    monkeypatch.setattr(private.clipped, "sum", lambda rows: has_overlapped.append(has_drawn.wait(60)) or own_sum(rows))
    private.step()
    assert has_overlapped == [True]


def test_a_containers_limit_bounds_the_threads(tmp_path, monkeypatch):
    (tmp_path / "cpu.max").write_text("200000 100000")
    monkeypatch.setattr(cpu_limit, "CPU_LIMIT_FILE", tmp_path / "cpu.max")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64), raising=False)
    sizes, pool = [], step_noise.ThreadPoolExecutor
    monkeypatch.setattr(step_noise, "ThreadPoolExecutor", lambda size, name: sizes.append(size) or pool(size, name))
    engine(nn.Linear(16, 100)).step()
    assert sizes == [2]


def test_a_thread_that_fails_releases_no_gradient(monkeypatch):
    take = steps.Gaussian.take
    is_first = lambda: threading.current_thread() is threading.main_thread()  # noqa: E731
    monkeypatch.setattr(steps.Gaussian, "take", lambda *given: take(*given) if is_first() else os.urandom(-1))
    model = nn.Linear(16, 100)
    with pytest.raises(ValueError, match="negative"):
        engine(model).step()
    assert model.weight.grad is None


def test_products_that_round_are_not_exact(monkeypatch):
    is_exact, product = arithmetic.has_exact_products.__wrapped__, torch.Tensor.__matmul__
    assert is_exact(torch.device("cpu"))

    def with_fewer_bits(left, right):
        return product(left, right).div(2).round().mul(2) if left.is_floating_point() else product(left, right)

    monkeypatch.setattr(torch.Tensor, "__matmul__", with_fewer_bits)
    assert not is_exact(torch.device("cpu"))
