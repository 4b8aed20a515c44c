"""A trial deals its copies out over the GPUs. `nvidia-smi` is a fake."""

import pytest

from p2pfl.trial.gpus import VISIBLE, gpu_advice, visible_gpus, with_gpu

TWO = "echo 'GPU 0: A100 (UUID: GPU-a)'; echo 'GPU 1: A100 (UUID: GPU-b)'"
DIVIDED = f"{TWO}; echo '  MIG 1g.5gb Device 0: (UUID: MIG-c1)'; echo '  MIG 1g.5gb Device 1: (UUID: MIG-d1)'"


@pytest.mark.parametrize(
    ("program", "chosen", "dealt"),
    [
        (TWO, None, ["0,1", "1,0", "0,1"]),
        (TWO, "1, 0", ["1,0", "0,1", "1,0"]),
        (TWO, "0,1,2,3", ["0,1", "1,0", "0,1"]),
        (TWO, "0,2,1", ["0,2,1"] * 3),
        (TWO, "GPU-b,GPU-a,GPU-c", ["GPU-b,GPU-a", "GPU-a,GPU-b", "GPU-b,GPU-a"]),
        (DIVIDED, "MIG-c,MIG-d,MIG-e", ["MIG-c,MIG-d", "MIG-d,MIG-c", "MIG-c,MIG-d"]),
        (None, "0,1", ["0,1"] * 3),
        (TWO, "1", ["1"] * 3),
        (TWO, "", [""] * 3),
        (TWO, "0,-1,1", ["0,-1,1"] * 3),
        (DIVIDED, None, [None] * 3),
        ("exit 9", None, [None] * 3),
        (None, None, [None] * 3),
    ],
)
def test_copies_take_turns_among_the_gpus_that_the_user_allows(tmp_path, program, chosen, dealt):
    environment = {"PATH": str(tmp_path)}
    if program is not None:
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\n{program}\n")
        (tmp_path / "nvidia-smi").chmod(0o700)
    if chosen is not None:
        environment[VISIBLE] = chosen
    gpus = visible_gpus(environment)
    assert [with_gpu(environment, gpus, turn).get(VISIBLE) for turn in range(3)] == dealt


def test_memory_is_taken_on_demand_unless_the_user_says_otherwise():
    environment = with_gpu({"TF_FORCE_GPU_ALLOW_GROWTH": "false"}, ["0"], 0)
    assert environment == {"XLA_PYTHON_CLIENT_PREALLOCATE": "false", "TF_FORCE_GPU_ALLOW_GROWTH": "false"}


@pytest.mark.parametrize("error", ["torch.OutOfMemoryError", "CUDA error: out of memory", "MPS backend out of memory"])
def test_a_full_gpu_is_blamed_on_the_copies_only_if_they_share_it(error):
    assert "GPU 4 ran out of memory with 2 copies" in gpu_advice(error, ["4", "7"], 2, running=[0, 1, 2])
    assert "GPU 7 ran out of memory with only one copy" in gpu_advice(error, ["4", "7"], 1, running=[0, 1, 2])
    assert "the GPU ran out of memory with 3 copies" in gpu_advice(error, [], 1, running=[0, 1, 2])


@pytest.mark.parametrize("error", ["CUDA out of memory", "CUDA error: CUDA-capable device(s) is/are busy"])
def test_an_error_of_one_gpu_says_how_to_leave_it_out(error):
    advice = gpu_advice(error, ["4", "7", "9"], 1, running=[0, 1])
    assert "GPU 7" in advice
    assert f"{VISIBLE}=4,9" in advice
    assert VISIBLE not in gpu_advice(error, ["4"], 1, running=[0, 1])


def test_other_errors_are_not_blamed_on_a_gpu():
    assert not gpu_advice("sqlite3.OperationalError: out of memory", ["0", "1"], 1, running=[0, 1])
