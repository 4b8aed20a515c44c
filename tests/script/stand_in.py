"""A stand-in for the peer of `p2pfl.join`, without a process or a folder; and ranks that start quickly."""

import multiprocessing
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.core.vector_layout import moments_length
from p2pfl.learning.tensors.raw_torch import raw_of, tensor_of
from p2pfl.node.jobs.training.script.messages import (
    Train,
    TrainAnswer,
)
from p2pfl.script import frameworks
from p2pfl.script.joined import Joined
from p2pfl.script.links import callback_states, peer_link
from p2pfl.script.links.outcome import Outcome
from p2pfl.script.links.ranks import meeting
from p2pfl.script.links.terms import Terms
from p2pfl.script.loop.lifetime import Lifetime
from p2pfl.script.session import Session
from p2pfl.script.stops import ALLOWED_VARIABLE, allowed_kinds

with_library = pytest.mark.filterwarnings(
    "ignore::DeprecationWarning",
    "ignore::FutureWarning",
    "ignore:.*pin_memory",
    "ignore:.*does not have many workers",
)


class Crash(Exception):
    pass


def joined_by(link, model, evaluate=None):
    return Joined(Session(link, frameworks.weights_of(model, []), evaluate, None, {}), Lifetime(), None)


class StandIn:
    """A link that asks for rounds, and takes `average(name, trained)` as the next model. It survives its scripts.

    Attributes:
        numbers: the rounds that are still to come.
        crash_before: the round before which the script ends with `Crash`, once.
        is_global: by round, whether it begins with a global model. Other rounds do, except on a graph.
        of_train: further fields of each request.
        answers: the script's, one for each round.
    """

    def __init__(self, model, rounds, average=lambda name, trained: trained, crash_before=None):
        self.tensors = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        self.initial = dict(self.tensors)
        self.buffers = [name for name, _ in model.named_buffers()]
        self.constants = [name for name, each in model.named_parameters() if not each.requires_grad]
        self.rounds = rounds
        self.numbers = list(range(rounds))
        self.average = average
        self.crash_before = crash_before
        self.is_global = {}
        self.is_on_graph = False
        self.of_train = {}
        self.answers = []

    def share_moments(self, model):
        """Ask for Adam's second moments of the trained parameters, and give a flat average."""
        lengths = {name: moments_length(each.shape) for name, each in model.named_parameters() if each.requires_grad}
        self.of_train = {"moment_names": [*lengths], "moments": raw_of(torch.ones(sum(lengths.values()))), "members": 3}

    def outcome(self):
        return Outcome()

    def terms(self):
        shapes = {name: list(tensor.shape) for name, tensor in self.tensors.items()}
        return Terms(str(self.rounds), "start.safetensors", shapes, self.buffers, constants=self.constants)

    def connect(self):
        return bool(self.numbers)

    def exchange(self, answer, load):
        is_after_round = isinstance(answer, TrainAnswer)
        if is_after_round:
            trained = {name: tensor_of(raw).clone() for name, raw in answer.tensors.items()}
            self.tensors |= {name: self.average(name, tensor) for name, tensor in trained.items()}
            self.answers.append({**vars(answer), "tensors": trained, "kept": bytearray().join(answer.kept)})
            self.numbers.pop(0)
        if not self.numbers:
            return None
        if self.numbers[0] == self.crash_before:
            self.crash_before = None
            raise Crash
        kept = self.answers[-1]["kept"] if self.answers and not is_after_round else b""
        tensors = {name: raw_of(tensor) for name, tensor in self.tensors.items()}
        load(tensors)
        is_global = self.is_global.get(self.numbers[0], not self.is_on_graph)
        return Train(self.numbers[0], tensors, kept, is_global=is_global, **self.of_train)

    def load_last_average(self, load):
        tensors = {name: raw_of(tensor) for name, tensor in self.tensors.items()}
        load(tensors)
        return tensors

    def initial_model(self):
        return {name: raw_of(tensor) for name, tensor in self.initial.items()}

    def disconnect(self):
        pass

    @contextmanager
    def as_peer(self, **training):
        """Let `p2pfl.join` talk to this, whatever folder it names. `training` goes into the charter."""
        self.is_on_graph = training.get("topology", "groups") != "groups"
        with (
            mock.patch.object(frameworks, "open_link", lambda *_: nullcontext(self)),
            mock.patch.object(meeting, "open_link", lambda *_: nullcontext(self)),
            mock.patch(
                "p2pfl.script.links.terms.parse_charter", lambda text, _: _charter(rounds=int(text), **training)
            ),
        ):
            yield self


class ResumableStandIn(StandIn):
    """Also lets a script repeat its last step. The working folder stands in for that of the run."""

    begin_repeat = peer_link.PeerLink.begin_repeat
    note_end = peer_link.PeerLink.note_end

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._run = Path.cwd() / ".run"
        self._run.mkdir(exist_ok=True)

    def store_callbacks(self, states):
        callback_states.write_states(self._run, states)

    def stored_callbacks(self):
        return callback_states.read_states(self._run)

    def stored_keep(self):
        return bytes(self.answers[-1]["kept"])

    def finish(self):
        """Let the other members make the remaining rounds."""
        self.numbers = []
        self.tensors |= {name: 0.7 * each for name, each in self.tensors.items() if name not in self.constants}


def _charter(local_steps=2, shared_metrics=None, topology="groups", hints=None, **training):
    return SimpleNamespace(
        training=TrainingTerms(local_steps=local_steps, **training),
        averaging=AveragingTerms().model_copy(update={"topology": topology}),
        task=SimpleNamespace(source="script"),
        exempts_statistics=False,
        parameters=None,
        hints=hints,
        series=None,
        privacy=None,
        shared=None,
        is_script=True,
        is_private_script=False,
        budget=None,
        is_evaluation=not training["rounds"],
        shared_metrics=shared_metrics or {},
    )


def run_ranks(path, size, function, *arguments):
    """Call `function(rank, *arguments)` in so many ranks. Return each one's exit code and what it wrote to stderr."""
    context = multiprocessing.get_context("forkserver")
    # No module of the tests: the server lacks pytest's path, and some packages install a `tests` of their own.
    context.set_forkserver_preload([frameworks.__name__, meeting.__name__, "torch._dynamo", "torch.distributed.fsdp"])
    (path / "store").unlink(missing_ok=True)
    allowed = allowed_kinds()
    ranks = [
        context.Process(target=_rank, args=(path, rank, size, allowed, function, arguments)) for rank in range(size)
    ]
    try:
        for process in ranks:
            process.start()
        for process in ranks:
            process.join()
    finally:
        for process in ranks:
            process.kill()
    return [(process.exitcode, (path / f"{rank}.txt").read_text()) for rank, process in enumerate(ranks)]


def _rank(path, rank, size, allowed, function, arguments):
    os.environ[ALLOWED_VARIABLE] = ",".join(allowed)
    os.chdir(path)
    os.dup2(os.open(f"{rank}.txt", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), sys.stderr.fileno())
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{path}/store", rank=rank, world_size=size)
    function(rank, *arguments)
    dist.barrier()
    dist.destroy_process_group()


def verify_success(ends):
    assert [code for code, _ in ends] == [0] * len(ends), "\n".join(text for _, text in ends)


def in_threads(size, function):
    """Call `function(group)` in so many ranks; return each one's result or exception."""
    store = dist.HashStore()

    def rank_of(rank):
        with meeting.connected_ranks(store, rank, size) as group:
            return function(group)

    with ThreadPoolExecutor(size) as pool:
        futures = [pool.submit(rank_of, rank) for rank in range(size)]
        return [future.exception() or future.result() for future in futures]
