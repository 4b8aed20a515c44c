"""Lets the ranks of a script share rank 0's connection to the peer.

All ranks load a request's tensors. The answer has rank 0's tensors and the mean loss. Kept states that differ between
ranks are all sent, under `OF_RANKS`. Ranks run different branches of most methods: a broadcast sends at rank 0, and
receives at all others.
"""

import struct
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any, NamedTuple

import numpy as np
import torch
from blake3 import blake3
from pydantic import TypeAdapter

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import RawTensor, in_memory
from p2pfl.learning.tensors.tensor_codec import decode, encode_in_parts
from p2pfl.node.disk.own_statistics import Statistics
from p2pfl.node.disk.script_notes import Note
from p2pfl.node.jobs.training.script.messages import (
    Answer,
    Request,
    Train,
    TrainAnswer,
    json_of,
    moments_of,
    request_in,
)
from p2pfl.node.jobs.training.script.values import Values, decode_values, encode_values
from p2pfl.script.links.callback_states import KeepsCallbacks
from p2pfl.script.links.link import KeepsNotes, KeepsStatistics, Link, Load, Move, Resumable
from p2pfl.script.links.outcome import Outcome
from p2pfl.script.links.ranks.group import Group
from p2pfl.script.links.terms import Terms
from p2pfl.script.model.weights import Parts
from p2pfl.script.torch_weights import OF_RANKS, other_number_of_ranks

_BATCH_BYTES = 1 << 25
"""Tensors are loaded as soon as so many bytes have arrived, so that no rank but the first holds a whole model."""
_SUMMARY = struct.Struct("<?dQ32s")


class _Summary(NamedTuple):
    """What each rank tells the others after a round; packed as `_SUMMARY`."""

    has_loss: bool
    loss: float
    kept_size: int
    kept_hash: bytes


class RanksLink:
    """A `p2pfl.script.links.link.Link` whose methods all ranks call together.

    Args:
        group: the ranks.
        peer: the link to the peer at rank 0; None at the others.
    """

    def __init__(self, group: Group, peer: Link | None) -> None:
        self._group = group
        self._peer = peer

    @property
    def is_first_rank(self) -> bool:
        return self._group.rank == 0

    @property
    def rank(self) -> int:
        return self._group.rank

    def decide(self, own: bool) -> bool:
        """Return rank 0's value."""
        value = np.array([own], np.uint8)
        self._group.broadcast(value)
        return bool(value.item())

    def gather(self, own: Values) -> list[Values]:
        """Return the values of each rank."""
        content = encode_values(own)
        sizes = [int.from_bytes(size) for size in self._group.all_gather(len(content).to_bytes(8))]
        padded = self._group.all_gather(content.ljust(max(*sizes, 1)))
        return [decode_values(part[:size]) for part, size in zip(padded, sizes, strict=True)]

    def secure_sum(self, values: Values) -> Values:
        """Return the totals, in which the ranks' values count once. Raises `InvalidConfig` unless these are equal."""
        first, *others = self.gather(values)
        for rank, other in enumerate(others, start=1):
            for name in sorted(first.keys() | other.keys()):
                if name not in first or name not in other or not np.array_equal(first[name], other[name]):
                    raise InvalidConfig(
                        f"p2pfl.secure_sum: {name!r} differs between ranks 0 and {rank}, but all must pass the whole "
                        "member's value; add up the ranks' parts with torch.distributed.all_reduce first, and give "
                        "p2pfl.fit all of the member's rows"
                    )
        return self._of_first_rank({} if self._peer is None else self._peer.secure_sum(values))

    def outcome(self) -> Outcome:
        """Return the outcome that rank 0 reads in the member's folder."""
        fields = None if self._peer is None else asdict(self._peer.outcome())
        return TypeAdapter(Outcome).validate_python(self._group.broadcast_json(fields))

    def final_metrics(self) -> Values:
        """Return the shared metrics of the final model, which rank 0 reads."""
        return self._of_first_rank({} if self._peer is None else self._peer.final_metrics())

    def _of_first_rank(self, own: Values) -> Values:
        values = self.gather(own)[0]
        self._group.all_gather(b"\0")  # A rank may leave next; see `share`.
        return values

    def terms(self) -> Terms:
        """Return the terms that rank 0 reads in the member's folder."""
        fields = None if self._peer is None else asdict(self._peer.terms())
        return Terms(**self._group.broadcast_json(fields))

    def connect(self) -> bool:
        """Let rank 0 connect to the peer. Return False if that has completed all rounds."""
        return bool(self._group.broadcast_json(self._peer is not None and self._peer.connect()))

    def exchange(self, answer: Answer, load: Load) -> Request | None:
        """Send the ranks' answer, `load` the tensors of the next request, and return it; None if the peer has ended.

        Except at rank 0, the returned request has no tensors.
        """
        if isinstance(answer, TrainAnswer):
            answer = self._of_all_ranks(answer)
        if self._peer is None:
            return self._receive_request(load)
        request = self._peer.exchange(answer, load)
        return self._send_request(request)

    def load_start(self, request: Train, move: Move) -> None:
        """Let all ranks `move` to the round's start. Only rank 0 has kept the average, so it sends both."""
        if self._peer is None:
            for _ in range(self._receive_json()):
                average: dict[str, RawTensor] = {}
                start: dict[str, RawTensor] = {}
                self._receive_tensors(average.update)
                self._receive_tensors(start.update)
                move(average, start)
            return
        self._peer.load_start(request, lambda *_: None)
        batches = _in_batches(request.start or {})
        self._group.broadcast_json(len(batches))
        for batch in batches:
            self._send_tensors({name: request.tensors[name] for name in batch})
            self._send_tensors(batch)
            move(request.tensors, batch)

    def load_last_average(self, load: Load) -> Mapping[str, RawTensor]:
        """Give all ranks the model with which the peer has ended. Return it at rank 0, and no tensors elsewhere."""
        tensors: dict[str, RawTensor] = {}
        if self._peer is not None:
            self._peer.load_last_average(tensors.update)
        self.share(tensors, load)
        return tensors

    def share(self, tensors: Mapping[str, RawTensor], load: Load) -> None:
        """Let each rank `load` rank 0's tensors."""
        if self._peer is None:
            self._receive_tensors(load)
        else:
            self._send_tensors(tensors)
            load(tensors)
        # Wait for all: a rank that leaves closes its connections, and what it has sent may still be on the way.
        self._group.all_gather(b"\0")

    def begin_repeat(self) -> bool:
        """See `Resumable.begin_repeat`."""
        return self.decide(isinstance(self._peer, Resumable) and self._peer.begin_repeat())

    def stored_keep(self) -> bytes:
        """Return this rank's part of the stored state; empty if that is of another number of ranks."""
        if isinstance(self._peer, Resumable):
            try:
                request = self._send_request(Train(0, kept=bytearray(self._peer.stored_keep())))
            except InvalidConfig:
                request = self._send_request(None)
        else:
            request = self._receive_request(lambda _: None)
        return bytes(request.kept) if isinstance(request, Train) else b""

    def note_end(self) -> None:
        """See `Resumable.note_end`."""
        if isinstance(self._peer, Resumable):
            self._peer.note_end()

    def store_note(self, note: Note) -> None:
        """Keep rank 0's note."""
        if isinstance(self._peer, KeepsNotes):
            self._peer.store_note(note)

    def store_callbacks(self, states: bytes) -> None:
        """See `KeepsCallbacks.store_callbacks`."""
        if isinstance(self._peer, KeepsCallbacks):
            self._peer.store_callbacks(states)

    def stored_callbacks(self) -> bytes:
        """Give all ranks the states that rank 0 has stored."""
        own = self._peer.stored_callbacks() if isinstance(self._peer, KeepsCallbacks) else b""
        states = np.frombuffer(bytearray(own.ljust(self._group.broadcast_json(len(own)))), np.uint8)
        if states.size:
            self._group.broadcast(states)
        return states.tobytes()

    def store_statistics(self, own: Statistics, rounds: int) -> None:
        """Keep rank 0's statistics, as the update has its tensors."""
        if isinstance(self._peer, KeepsStatistics):
            self._peer.store_statistics(own, rounds)

    def own_statistics(self, sample: Statistics, rounds: int | None) -> Statistics:
        """Give all ranks the statistics that rank 0 has kept."""
        own: dict[str, RawTensor] = {}
        if isinstance(self._peer, KeepsStatistics):
            own.update(self._peer.own_statistics(sample, rounds))
        self.share(own, own.update)
        return own

    def uses_own_statistics(self, *, choice: bool | None) -> bool:
        """Give all ranks the choice of rank 0."""
        return self.decide(isinstance(self._peer, KeepsStatistics) and self._peer.uses_own_statistics(choice=choice))

    def initial_model(self) -> Mapping[str, RawTensor]:
        """Return the charter's initial model at rank 0, and no tensors elsewhere. One rank may call this alone."""
        return {} if self._peer is None else self._peer.initial_model()

    def disconnect(self) -> None:
        """End rank 0's connection to the peer."""
        if self._peer is not None:
            self._peer.disconnect()

    def _of_all_ranks(self, answer: TrainAnswer) -> TrainAnswer:
        """Return the answer with the mean of the ranks' losses, and at rank 0 with the kept state of all."""
        loss = answer.loss
        kept: Parts = in_memory(answer.kept)
        kept_hash = blake3()
        for part in kept:
            kept_hash.update(part)
        own = _SUMMARY.pack(loss is not None, loss or 0.0, sum(map(len, kept)), kept_hash.digest())
        summaries = [_Summary(*_SUMMARY.unpack(packed)) for packed in self._group.all_gather(own)]
        losses = [summary.loss for summary in summaries if summary.has_loss]
        mean_loss = sum(losses) / len(losses) if losses else None
        # Under DistributedDataParallel all ranks have the same state. Then only rank 0's is stored, and the script can
        # be restarted with another number of ranks.
        if len({summary.kept_hash for summary in summaries}) > 1:
            kept = self._gather_kept_states(kept, [summary.kept_size for summary in summaries])
        return replace(answer, loss=mean_loss, kept=kept)

    def _gather_kept_states(self, kept: Parts, sizes: list[int]) -> Parts:
        """Send each rank's kept state to rank 0. Return all of them packed together there, and nothing elsewhere."""
        own = np.frombuffer(bytearray().join(kept), np.uint8)  # torch wants memory that it could write to
        if self._peer is None:
            self._group.send(own, 0)
            return []
        others = [self._group.receive(sizes[rank], rank) for rank in range(1, self._group.size)]
        states = [torch.from_numpy(state) for state in (own, *others)]
        return encode_in_parts({OF_RANKS: states}, "the ranks' states")

    def _send_request(self, request: Request | None) -> Request | None:
        """At rank 0, pass a request on: its plain values, its tensors, and to each rank that rank's kept state.

        Returns the request with rank 0's own kept state. None, for a peer that has ended, is passed on, too.
        """
        if request is None:
            self._group.broadcast_json(None)
            return None
        kept = request.kept if isinstance(request, Train) else b""
        kept_states = _kept_states_by_rank(kept, self._group.size)
        self._group.broadcast_json({"values": json_of(request), "kept sizes": [len(state) for state in kept_states]})
        self._send_tensors(request.tensors)
        self._send_tensors(moments_of(request))
        for rank, state in enumerate(kept_states):
            if rank != 0 and state:
                self._group.send(np.frombuffer(state, np.uint8), rank)
        return replace(request, kept=kept_states[0]) if isinstance(request, Train) else request

    def _receive_request(self, load: Load) -> Request | None:
        """At any other rank, receive what `_send_request` sends."""
        head = self._receive_json()
        if head is None:
            return None
        self._receive_tensors(load)
        moments: dict[str, RawTensor] = {}
        self._receive_tensors(moments.update)
        kept_size = head["kept sizes"][self._group.rank]
        kept = self._group.receive(kept_size, 0).tobytes() if kept_size else b""
        return request_in(head["values"] | {"kept": kept, "tensors": moments})

    def _send_tensors(self, tensors: Mapping[str, RawTensor]) -> None:
        """At rank 0, broadcast a list that describes the tensors, and then the bytes of each."""
        self._group.broadcast_json([[name, raw.dtype, raw.shape, raw.data.size] for name, raw in tensors.items()])
        for raw in tensors.values():
            self._group.broadcast(raw.data)

    def _receive_tensors(self, load: Load) -> None:
        """At any other rank, receive what `_send_tensors` sends, and load it in batches."""
        batch = {}
        batch_bytes = 0
        for name, dtype, shape, size in self._receive_json():
            batch[name] = RawTensor(dtype, tuple(shape), np.empty(size, np.uint8))
            self._group.broadcast(batch[name].data)
            batch_bytes += size
            if batch_bytes >= _BATCH_BYTES:
                load(batch)
                batch = {}
                batch_bytes = 0
        load(batch)

    def _receive_json(self) -> Any:
        """At any other rank, return the value that rank 0 broadcasts."""
        return self._group.broadcast_json(None)  # Only rank 0's argument matters.


def _in_batches(tensors: Mapping[str, RawTensor]) -> list[dict[str, RawTensor]]:
    """Return the tensors in at least one batch, each of about `_BATCH_BYTES`."""
    batches: list[dict[str, RawTensor]] = [{}]
    size = 0
    for name, raw in tensors.items():
        if size >= _BATCH_BYTES:
            batches.append({})
            size = 0
        batches[-1][name] = raw
        size += raw.data.size
    return batches


def _kept_states_by_rank(kept: bytes | bytearray | memoryview, ranks: int) -> list[bytes | bytearray | memoryview]:
    """Return each rank's part of what the peer has stored.

    Raises:
        InvalidConfig: it has a state for each rank, but of another number of ranks.
    """
    states = decode(bytes(kept)).get(OF_RANKS) if kept else None
    if states is None:  # There is one state for all ranks, or none.
        return [kept] * ranks
    if len(states) != ranks:
        raise other_number_of_ranks(len(states), ranks)
    return [bytearray(state.numpy().data) for state in states]
