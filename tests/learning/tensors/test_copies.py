"""Copies to and from a GPU run beside other work, and nothing is used before it has arrived."""

import inspect
import re
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch

from p2pfl.core.ids import Round
from p2pfl.core.terms import TrainingTerms
from p2pfl.learning import evaluation
from p2pfl.learning.devices import CPU
from p2pfl.learning.tensors import copies, tensor_codec
from p2pfl.learning.tensors.raw_tensor import in_memory
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.node.jobs.training.run import LocalTraining
from tests.lab.other_device import OtherDevice
from tests.learning.stateful import ALGORITHMS, INITIAL, Measuring, Mine, trained
from tests.learning.streaming_device import DEVICE, StreamingDevice


@pytest.fixture
def device(monkeypatch):
    monkeypatch.setattr(copies, "PIECE", 16)
    monkeypatch.setattr(copies, "_JOINED", 16)
    monkeypatch.setattr(evaluation, "CHUNK", 16)
    return StreamingDevice(monkeypatch)


class WithAdam(Mine):
    """Adam has its moments on the device, and counts steps on the CPU."""

    evaluation_batch = 16

    def optimizer(self, parameters):
        return torch.optim.Adam(parameters)


def trainer_on(where):
    task = WithAdam()
    return Trainer(task, task.data({}), local_steps=4, batch_size=8, clip_norm=0.0, seed=0, device=where)


@pytest.mark.long_except("Mine-d-psgd")
@pytest.mark.parametrize(("task", "algorithm"), [*((Mine, each) for each in ALGORITHMS), (Measuring, "d-psgd")])
def test_rounds_and_a_restart_give_what_the_cpu_does(device, task, algorithm):
    terms = TrainingTerms(algorithm=algorithm, **{"local_steps": 3, "batch_size": 8} | ALGORITHMS[algorithm])
    with device:
        found = trained(task(), terms, DEVICE)
    for one, other in zip(found, trained(task(), terms, CPU), strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-5, atol=1e-6)


def odd_tensors():
    """Return tensors of several dtypes and layouts, some larger than a piece."""
    values = torch.arange(120.0)
    matrices = [values.view(2, 60), values.view(12, 10).T, values.view(30, 4).bfloat16()]
    return [*matrices, values[:3], values[::40], torch.tensor(7), torch.empty(0, 3), values > 5]


@pytest.mark.parametrize("has_streams", [True, False])
def test_many_tensors_go_to_a_device_and_back(device, monkeypatch, has_streams):
    sources = odd_tensors()
    changed = [each.clone() for each in sources]
    changed[1][-1, -1] = changed[5] = torch.tensor(0)
    with device if has_streams else OtherDevice(as_mps=True):
        if not has_streams:
            monkeypatch.delitem(copies.RUNTIMES, DEVICE.type)
        targets = [torch.zeros_like(each, device=DEVICE) for each in sources]
        copies.overwrite(list(zip(targets, sources, strict=True)))
        assert not device.under_way
        differing = copies.differing(list(zip(targets, changed, strict=True)))
        back = copies.to_cpu(targets)
    assert list(np.flatnonzero(differing)) == [1, 5]
    torch.testing.assert_close(back, sources, rtol=0, atol=0)


def test_a_lazy_encoding_fetches_nothing_until_it_is_read_and_then_in_batches(device, monkeypatch):
    monkeypatch.setattr(tensor_codec, "_BATCH_BYTES", 500)
    with device:
        state = {"there": [each.to(DEVICE) for each in odd_tensors()], "here": torch.ones(2)}
        parts = tensor_codec.encode_lazily(state, "the state")
        assert device.most_under_way == 0
        content = b"".join(in_memory(parts))
        assert 1 < device.most_under_way < len(state["there"]) - 1
        assert content == tensor_codec.encode(state, "the state")
    assert sum(map(len, parts)) == len(content)


def test_a_state_on_a_device_has_its_constants_without_a_copy(device):
    start = torch.arange(5.0)
    with device:
        state = {"before": torch.ones(3).to(DEVICE), "start": start, "after": torch.ones(2).to(DEVICE)}
        parts = tensor_codec.Encoding(state, "the state", [start]).finish()
        assert b"".join(parts) == tensor_codec.encode(state, "the state")
    assert np.shares_memory(np.frombuffer(parts[-2], np.uint8), start.numpy())


def test_ordinary_memory_stands_in_if_the_system_pins_no_more(monkeypatch):
    def refusing(*shape, pin_memory=False, **options):
        if pin_memory:
            raise RuntimeError("CUDA error: out of memory")
        return empty(*shape, **options)

    empty = torch.empty
    monkeypatch.setattr(torch, "empty", refusing)
    staged = copies._pinned((2, 3), torch.bfloat16)
    assert (staged.shape, staged.dtype, staged.is_cpu) == ((2, 3), torch.bfloat16, True)


@pytest.mark.parametrize("size", [0, 1, 16, 17, 32, 100])
def test_two_pieces_of_a_vector_are_under_way_at_a_time(device, size):
    vector = np.arange(size, dtype=np.float32)
    vector.flags.writeable = False
    with device:
        there = copies.upload(vector, DEVICE)
        assert len(device.under_way) == min(2, -(-size // 16))
        float(there.sum())
        device.most_under_way = 0
        np.testing.assert_array_equal(copies.download(there), vector)
    assert device.most_under_way == min(2, -(-size // 16))


def test_examples_travel_while_the_device_computes(device):
    with device:
        trainer = trainer_on(DEVICE)
        trainer.train(INITIAL, 0)
        assert device.beside_computing == 2 * 4, "inputs and targets of each step"
        trainer.evaluate(INITIAL)
        assert device.beside_computing == 2 * 4 + 3


def test_averaging_begins_while_the_state_for_the_checkpoint_travels(device):
    with device:
        trainer = trainer_on(DEVICE)
        worker = LocalTraining(trainer, 1, threads=torch.get_num_threads())
        worker.train(Round(0), INITIAL, 1e9, True)
        assert len(device.under_way) > 2 * 5, "two moments of each parameter"
        with ThreadPoolExecutor() as pool:
            first, second = pool.map(lambda round: worker.state_before(round).fetch(), [1, 1])
        assert not device.under_way
        assert first == second == trainer.state()


@pytest.mark.long_except("0", "200")
@pytest.mark.parametrize("pinned", [0, 200, 10**6])
def test_later_steps_do_not_change_a_state_that_is_under_way(device, monkeypatch, pinned):
    monkeypatch.setattr(copies, "MAX_PINNED", pinned)
    with device:
        trainer = trainer_on(DEVICE)
        trainer.train(INITIAL, 0)
        expected, coming = trainer.state(), trainer.begin_state()
        assert bool(device.under_way) == bool(pinned)
        trainer.train(INITIAL, 1)
        assert coming() == expected != trainer.state()


def there_and_back(module, where, size, delay=lambda: None):
    vector = np.arange(size, dtype=np.float32) % 1000
    delay()
    there = module["upload"](vector, where)
    delay()
    there *= 2
    there += module["send"](torch.from_numpy(vector), where)
    np.testing.assert_array_equal(module["download"](there), 3 * vector)
    delay()
    wait = module["fetch"]([there.neg_()], there.device)
    there.zero_()
    np.testing.assert_array_equal(wait()[0].numpy(), -3 * vector)
    target = torch.zeros(size, device=where)
    delay()
    module["overwrite"]([(target, torch.from_numpy(vector))])
    runtime = module["RUNTIMES"][where.type]
    with runtime.device(where), runtime.stream(runtime.Stream(where)):
        np.testing.assert_array_equal(target.cpu().numpy(), vector)


SOURCE = inspect.getsource(copies)
WAITS = [*re.finditer(r"\.(synchronize\(\)|(wait|record)_stream\(\w+\))", SOURCE)]


@pytest.mark.parametrize("wait", WAITS, ids=lambda wait: wait[0])
def test_the_stand_in_notices_each_missing_wait(device, wait):
    careless = {}
    exec(SOURCE[: wait.start()] + SOURCE[wait.end() :], careless)  # noqa: S102 - the module without this wait
    careless.update(RUNTIMES=copies.RUNTIMES, PIECE=copies.PIECE)
    with device:
        there_and_back(vars(copies), DEVICE, 100)
        with pytest.raises(AssertionError, match=r"waited for|record_stream|nan location"):
            there_and_back(careless, DEVICE, 100)


@pytest.mark.gpu
@pytest.mark.skipif(not torch.cuda.is_available(), reason="this machine has no GPU with CUDA")
def test_copies_wait_for_a_busy_gpu():
    matrix = torch.ones(4096, 4096, device="cuda")
    for _ in range(5):
        there_and_back(vars(copies), torch.device("cuda"), 5 * copies.PIECE + 3, lambda: matrix @ matrix @ matrix)
