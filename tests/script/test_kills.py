"""Three real peers train while one member's peer or script gets SIGKILL at each point between two writes of a round."""

import multiprocessing
import os
import signal
from contextlib import ExitStack
from multiprocessing.connection import wait

import numpy as np
import pytest

import p2pfl
from p2pfl.core.upload_log import Checkpoint, Uploading
from p2pfl.node.disk import checkpoints, kept_file
from p2pfl.node.disk.checkpoints import Checkpoints
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.kept_file import KeptFile
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.disk.tracefile import TRACE_FILE
from p2pfl.node.jobs.training import best_average, run
from p2pfl.node.jobs.training.script.channel import Channel
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.script.links.peer_process import PeerProcess
from tests.models.joining import banks

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

MEMBERS = 3
WEIGHTS = 600 * 500
"""Just enough for a start and a best model that are written beside the training."""
KEPT_VALUES = kept_file.PIECE_BYTES // 3
"""More than a piece, in float32."""
MARKS = 100


def is_start(file):
    return file._path.stat().st_size < kept_file.PIECE_BYTES


def is_piece_of_keep(_, piece):
    return len(piece) == kept_file.PIECE_BYTES


PEER_POINTS = {
    "after the best model": (best_average, "replace_durably", lambda *_: True),
    "after the start's bytes": (kept_file, "write_past_cache", lambda _, piece: len(piece) == 4 * (WEIGHTS + MARKS)),
    "after the start's sync": (KeptFile, "synced", is_start),
    "amid keep": (kept_file, "write_past_cache", is_piece_of_keep),
    "after keep's sync": (KeptFile, "synced", lambda file: not is_start(file)),
    "after the update is spent": (Checkpoints, "persist", lambda _, record, *__: isinstance(record, Uploading)),
    "after the start has its name": (KeptFile, "make_durable", is_start),
    "after keep has its name": (KeptFile, "make_durable", lambda file: not is_start(file)),
    "after the checkpoint has its name": (checkpoints, "replace_durably", lambda *_: True),
    "after the oldest checkpoint is removed": (checkpoints, "remove_file", lambda path: path.suffix == ".checkpoint"),
}
"""The peer dies when this function returns from a call whose arguments fit."""
SCRIPT_POINTS = {"before keep": 0, "amid keep": kept_file.PIECE_BYTES + 1, "before the last byte of keep": -1}
"""The script dies when it has sent its weights, and so many bytes of `keep`."""


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def after(owner, name, note):
    function = getattr(owner, name)

    def call(*arguments):
        result = function(*arguments)
        note(*arguments)
        return result

    setattr(owner, name, call)


def append(path, number):
    with path.open("a") as file:
        file.write(f"{number}\n")


def numbers_in(path):
    return list(map(int, path.read_text().split()))


def peer(folder, point=None):
    """Run a peer. It dies at the point only after it has been in a sum, and so has recovered from the last kill."""
    sums = []

    def note(_, record, *__):
        if isinstance(record, Uploading):
            append(folder / "uploads.txt", record.round)
        if isinstance(record, Checkpoint) and record.mixed:
            sums.append(record.round)

    after(Checkpoints, "persist", note)
    if point is not None:
        owner, name, fits = PEER_POINTS[point]
        after(owner, name, lambda *arguments: sums and fits(*arguments) and die())
    run.run_peer(Peer.prepare(open_home(folder)))


class Deadly:
    def __init__(self, size):
        self._size = size

    def __len__(self):
        return self._size

    def __buffer__(self, _):
        die()


def new_model():
    return {"w": np.zeros((600, 500), np.float32), "marks": np.zeros(MARKS, np.float32)}


def script(folder, point=None):
    """Train. At the first member, each training adds 1 to a mark of its own. It dies in the second of them."""
    trained = []
    send = Channel.send

    def send_and_die(channel, message):
        if len(trained) == 2:
            kept = b"".join(message["kept"])
            sent = kept[: SCRIPT_POINTS[point]]
            message = message | {"kept": [sent, Deadly(len(kept) - len(sent))]}
        send(channel, message)

    if point is not None:
        Channel.send = send_and_die
    PeerProcess._is_peer_running = lambda self: not self._is_finished()  # The test starts it again.
    os.chdir(folder)
    model, state = new_model(), {"large": np.zeros(KEPT_VALUES, np.float32)}
    with p2pfl.join(folder, model, keep=[state], evaluate=lambda _: {"loss": 9 - model["w"][0, 0]}) as federation:
        for round in federation:
            trained.append(round)
            append(folder / "trained.txt", round)
            model["w"] += 0.01
            model["marks"][len(numbers_in(folder / "trained.txt")) if folder.name == "bank-0" else 0] += 1
            state["large"] += 1
    np.savez(folder / "result.npz", **model, in_keep=state["large"][0])


def train_with_kills(path, victim, points, rounds):
    """Return the first member's folder and result, after all members have ended with the same model."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([run.__name__, "p2pfl.script.frameworks"])
    first, *others = folders = banks(path, new_model(), algorithm="spectral", rounds=rounds, local_steps=1)
    with ExitStack() as stack:

        def start(target, *arguments):
            process = context.Process(target=target, args=arguments)
            process.start()
            stack.callback(process.kill)
            return process

        living = [start(each, folder) for folder in others for each in (peer, script)]
        living.append(start(script if victim is peer else peer, first))
        for point in points:
            doomed = start(victim, first, point)
            wait([each.sentinel for each in (doomed, *living)])
            doomed.join(1)
            assert doomed.exitcode == -signal.SIGKILL, point
        for process in (*living, start(victim, first)):
            process.join()
            assert process.exitcode == 0
    results = [np.load(folder / "result.npz") for folder in folders]
    assert len({each["w"].tobytes() + each["marks"].tobytes() for each in results}) == 1
    return first, results[0]


def sums_by_training(result):
    return np.rint(MEMBERS * result["marks"][1:])


def test_a_peer_that_is_killed_between_any_two_writes_resumes_and_sends_nothing_twice(tmp_path):
    folder, result = train_with_kills(tmp_path, peer, PEER_POINTS, rounds=3 * len(PEER_POINTS))
    uploads = numbers_in(folder / "uploads.txt")
    assert uploads == sorted(set(uploads))
    assert sums_by_training(result).max() == 1
    assert sums_by_training(result).sum() > len(PEER_POINTS)
    run_path = open_home(folder).run_path
    assert "using round-" not in (run_path / TRACE_FILE).read_text(), "no checkpoint had to give way to the spare"
    assert not list((run_path / STATE_FOLDER).glob(".*.tmp"))


def test_a_script_that_is_killed_after_its_weights_costs_no_round_and_repeats_none(tmp_path):
    rounds = 2 * len(SCRIPT_POINTS) + 1
    folder, result = train_with_kills(tmp_path, script, SCRIPT_POINTS, rounds)
    assert numbers_in(folder / "trained.txt") == numbers_in(folder / "uploads.txt")[:rounds] == list(range(rounds))
    assert sums_by_training(result)[:rounds].tolist() == [1] * rounds
    assert result["in_keep"] == rounds - len(SCRIPT_POINTS)
