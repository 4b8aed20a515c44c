import os
import sys

import pytest

from p2pfl.core.errors import Malformed
from p2pfl.crypto.suite import suite
from p2pfl.vertical.crypto.matching import Key
from p2pfl.vertical.job import curve_workers
from p2pfl.vertical.job.curve_workers import CurveWorkers, allowed_cores

IDS = [b"%d" % each for each in range(7)]


def key_with(*workers, suite_name="aes"):
    return Key(suite(suite_name), bytes(32), bytes(range(48)), *workers)


@pytest.mark.parametrize("suite_name", ["aes", pytest.param("gm", marks=pytest.mark.long)])
def test_workers_compute_what_one_thread_does_and_end_with_the_block(suite_name, monkeypatch):
    if suite_name == "gm":
        pytest.importorskip("fastecdsa")
    monkeypatch.setattr(curve_workers, "WORTH_A_WORKER", 0)
    alone = key_with(suite_name=suite_name)
    points = alone.blind(IDS)
    monkeypatch.setattr(curve_workers, "products", None)  # Only the workers can answer.
    with CurveWorkers(2) as workers:
        key = key_with(workers, suite_name=suite_name)
        assert key.blind(IDS) == points
        with pytest.raises(Malformed, match="not on the curve"):
            key.evaluate(points + bytes(65))
        assert key.evaluate(points) == alone.evaluate(points)
        assert (key.unblind(points, 6) == alone.unblind(points, 6)).all()
        assert (key.tags(IDS, 1) == alone.tags(IDS, 1)).all()
    assert [worker.process.returncode is not None for worker in workers._workers.values()] == [True, True]


@pytest.mark.parametrize("program", ["false", "/no/such/python"])
def test_the_work_of_a_worker_that_ends_or_cannot_start_is_still_done(program, monkeypatch):
    monkeypatch.setattr(curve_workers, "WORTH_A_WORKER", 0)
    monkeypatch.setattr(sys, "executable", program)
    with CurveWorkers(2) as workers:
        for _ in range(2):
            assert key_with(workers).blind(IDS) == key_with().blind(IDS)


def test_a_worker_may_print_and_ends_without_its_parent(tmp_path, monkeypatch):
    chatty_python = tmp_path / "python"
    chatty_python.write_text(f'#!/bin/sh\necho Welcome\nexec "{sys.executable}" "$@"\n')
    chatty_python.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(chatty_python))
    monkeypatch.setattr(curve_workers, "WORTH_A_WORKER", 0)
    expected = key_with().blind(IDS[:1])
    monkeypatch.setattr(curve_workers, "products", None)  # Only a worker can answer.
    with CurveWorkers(2) as workers:
        assert key_with(workers).blind(IDS[:1]) == expected
        (worker,) = workers._workers.values()
        worker.socket.close()  # as if this process were killed
        assert worker.process.wait(60) == 0


def test_little_work_or_one_core_starts_no_process(monkeypatch):
    with CurveWorkers(2) as two, CurveWorkers(1) as one:
        key_with(two).blind(IDS)
        monkeypatch.setattr(curve_workers, "WORTH_A_WORKER", 0)
        key_with(one).blind(IDS)
    assert two._workers == one._workers == {}


def test_a_member_can_allow_fewer_cores_than_the_system_does(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 2, 4}, raising=False)
    assert [allowed_cores(limit) for limit in (0, 2, 8)] == [3, 2, 3]
