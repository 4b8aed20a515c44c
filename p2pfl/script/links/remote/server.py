"""`p2pfl script-link`: serves a `Link` to a script on another machine.

The script sends a `call` with a `value`: first `open`, then the names of `Link`'s methods. Each gets one reply, with a
`value` or an `error`, and the `warnings` of the call. What the link prints reaches the script through stderr.
A `Train` only names the tensors that are `as_evaluated`: the script still has them from the last `Evaluate`.
A call also brings the script's new `mistakes`, which are stored with the job.

Invariant: the peer gets only checked bytes, and one answer for each request. Only a large `keep` can be cut short.
"""

import sys
import threading
import time
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from blake3 import blake3

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.consortium.script_client import LastingConsortium
from p2pfl.node.consortium.script_runs import current_job
from p2pfl.node.disk.mistakes_file import MAX_MISTAKES, MISTAKES, Mistake
from p2pfl.node.disk.script_notes import Note, decoded
from p2pfl.node.jobs.training.script.messages import (
    ANSWER_TO,
    Answer,
    Evaluate,
    Hello,
    Request,
    Train,
    TrainAnswer,
    bytes_of,
    json_of,
    unpacked,
    verify_types,
)
from p2pfl.node.jobs.training.script.values import Values, decode_values, encode_values
from p2pfl.script.links.callback_states import KeepsCallbacks
from p2pfl.script.links.link import KeepsNotes, KeepsStatistics, Link, Resumable
from p2pfl.script.links.peer_link import AnotherScript, open_link
from p2pfl.script.links.remote.wire import SILENCE_SECONDS, Message, Wire, allowed_shapes, invalid
from p2pfl.script.warning import record

LOCK_SECONDS = SILENCE_SECONDS + 15
"""How long to wait for `script.lock`: the server of a lost connection holds it until it misses the heartbeats."""
_LEAD = 0.25
"""The share of `deadlines.round` by which the weights may reach the peer before the end of `keep`. A guess."""
_POLL_SECONDS = 0.2
_LAST_REPLY_SECONDS = 1.0

Opener = Callable[[str | None], AbstractContextManager[Link]]
"""Opens the link to the peer, given the `job` that the script has passed to `p2pfl.join`."""


def serve(wire: Wire, opener: Opener) -> None:
    """Answer calls until the script is gone or silent.

    The process must end afterwards: a call may still wait for the peer, and hold `script.lock`.
    """
    thread = threading.Thread(target=_Server(wire, opener).run, daemon=True)
    thread.start()
    wire.ended.wait()
    thread.join(_LAST_REPLY_SECONDS)


class _Server:
    def __init__(self, wire: Wire, opener: Opener) -> None:
        self._wire = wire
        self._opener = opener
        self._expected: type[Answer] = Hello
        """What the next `exchange` must carry."""
        self._evaluated: dict[str, object] = {}
        """The fingerprints of the tensors in the last `Evaluate`, until the next `Train`."""

    def run(self) -> None:
        try:
            with suppress(ConnectionError), ExitStack() as cleanup:
                link = self._open(self._wire.receive(), cleanup)
                self._wire.shapes = allowed_shapes(link.terms())
                self._wire.send({"value": asdict(link.terms())})
                while True:
                    self._reply(link, self._wire.receive())
        except P2pflError as error:
            public = next(kind for kind in type(error).__mro__ if kind.__module__ == P2pflError.__module__)
            self._wire.send({"error": str(error), "class": public.__name__})
        except Exception as error:  # noqa: BLE001 - Without a reply, the script would reconnect and cause it again.
            self._wire.send({"error": f"p2pfl script-link has failed: {error!r}; run p2pfl doctor on its machine"})
        finally:
            self._wire.close(_LAST_REPLY_SECONDS)

    def _open(self, call: Message, cleanup: ExitStack) -> Link:
        job = call.get("value")
        if call.get("call") != "open" or not isinstance(job, str | None):
            raise invalid("no valid first call")
        with suppress(AnotherScript):
            return cleanup.enter_context(self._opener(job))
        sys.stderr.write(f"p2pfl.join: waiting up to {LOCK_SECONDS:.0f} s for this member's earlier script to leave\n")
        deadline = time.monotonic() + LOCK_SECONDS
        while time.monotonic() < deadline and not self._wire.ended.wait(_POLL_SECONDS):
            with suppress(AnotherScript):
                return cleanup.enter_context(self._opener(job))
        return cleanup.enter_context(self._opener(job))

    def _reply(self, link: Link, call: Message) -> None:
        for mistake in _mistakes_in(call):
            record(mistake)
        with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
            reply = self._carry_out(link, call)
        self._wire.send(reply | {"warnings": [str(warning.message) for warning in caught]})

    def _carry_out(self, link: Link, call: Message) -> Message:
        match call.get("call"):
            case "terms":
                return {"value": asdict(link.terms())}
            case "secure_sum":
                return {"kept": [encode_values(link.secure_sum(_values_in(call)))]}
            case "outcome":
                return {"value": asdict(link.outcome())}
            case "final_metrics":
                return {"kept": [encode_values(link.final_metrics())]}
            case "connect":
                self._expected = Hello
                self._evaluated = {}
                self._wire.shapes = allowed_shapes(link.terms())
                return {"value": link.connect()}
            case "exchange":
                return self._exchange(link, call)
            case "load_last_average":
                return {"tensors": link.load_last_average(_load_nothing)}
            case "initial_model":
                return {"tensors": link.initial_model()}
            case "disconnect":
                link.disconnect()
                return {}
        return self._with_folder(link, call)

    def _with_folder(self, link: Link, call: Message) -> Message:
        rounds = call.get("value")
        match call.get("call"):
            case "store_statistics" if isinstance(rounds, int):
                if isinstance(link, KeepsStatistics):
                    link.store_statistics(call["tensors"], rounds)
                return {}
            case "own_statistics" if isinstance(rounds, int | None) and call["tensors"]:
                sample = call["tensors"]
                return {"tensors": link.own_statistics(sample, rounds) if isinstance(link, KeepsStatistics) else {}}
            case "uses_own_statistics" if isinstance(choice := call.get("value"), bool | None):
                return {"value": isinstance(link, KeepsStatistics) and link.uses_own_statistics(choice=choice)}
            case "store_note":
                if isinstance(link, KeepsNotes):
                    link.store_note(_note_in(call))
                return {}
            case "store_callbacks":
                if isinstance(link, KeepsCallbacks):
                    link.store_callbacks(bytes(call["kept"]))
                return {}
            case "stored_callbacks":
                return {"kept": [link.stored_callbacks() if isinstance(link, KeepsCallbacks) else b""]}
            case "begin_repeat":
                return {"value": isinstance(link, Resumable) and link.begin_repeat()}
            case "stored_keep" if isinstance(link, Resumable):
                return {"kept": [link.stored_keep()]}
            case "note_end" if isinstance(link, Resumable):
                link.note_end()
                return {}
        raise invalid("an unknown call")

    def _exchange(self, link: Link, call: Message) -> Message:
        try:
            answer = unpacked(self._expected, call["value"] | {"tensors": call["tensors"], "kept": call["kept"]})
            verify_types(answer)
        except (KeyError, TypeError, ValueError) as error:
            raise invalid("an answer that does not fit the peer's request") from error
        if isinstance(answer, TrainAnswer) and call["following"]:
            _await_most_of_keep(call, _LEAD * link.terms().charter.deadlines.round)
            answer.kept = call["following"]
        if isinstance(answer, Hello):
            self._wire.shapes = allowed_shapes(link.terms(), answer)
        request = link.exchange(answer, _load_nothing)
        if request is None:
            return {"value": None}
        if isinstance(request, Train) and request.has_start:  # In one reply, a lost connection cannot part the two.
            link.load_start(request, _load_nothing)
        self._expected = ANSWER_TO[type(request)]
        return self._reply_with(request)

    def _reply_with(self, request: Request) -> Message:
        as_evaluated = []
        if isinstance(request, Evaluate):
            self._evaluated = {name: _fingerprint(raw) for name, raw in request.tensors.items()}
        elif isinstance(request, Train):
            common = (name for name in request.tensors if name in self._evaluated)
            as_evaluated = [name for name in common if _fingerprint(request.tensors[name]) == self._evaluated[name]]
            self._evaluated = {}
        content = bytes_of(request)
        for name in as_evaluated:
            del content["tensors"][name]
        return {"value": json_of(request), "as_evaluated": as_evaluated, **content}


def open_job(folder: Path, job: str, asked: str | None) -> AbstractContextManager[Link]:
    """Open the link for the command's `job`. The job that the script has `asked` for is only compared with it.

    Raises:
        InvalidConfig: they differ, or the folder or the job does not fit.
    """
    job = LastingConsortium(folder).job(job).id
    if asked is not None and not job.startswith(asked):
        raise InvalidConfig(
            f"the script joins job {asked[:64]!r}, but p2pfl script-link serves {job[:8]}; "
            "name one job in the script, in P2PFL_VIA and in the key's command="
        )
    return open_link(folder, job)


def open_followed_job(folder: Path, dataset: str, asked: str | None) -> AbstractContextManager[Link]:
    """Open the link for the job whose script the dataset's follower runs now. The script must have `asked` for it.

    Raises:
        InvalidConfig: it has named no job or another one, or the folder or the dataset does not fit.
    """
    home = LastingConsortium(folder).file.home
    dataset = home.dataset(dataset).name
    if not asked:
        raise InvalidConfig(
            "the script names no job; start it with p2pfl run --follow, whose command must pass P2PFL_JOB on to it"
        )
    # A script left in a cluster's queue would train the next job with the parameters and output folder of its own.
    if asked != current_job(home, dataset):
        raise InvalidConfig(
            f"p2pfl run --follow is not running job {asked[:8]!r} on the dataset {dataset}; unless this script is left "
            "from an earlier job, check both --dataset options, remove job= from it, and let --command wait for it"
        )
    return open_link(folder, asked)


def _await_most_of_keep(call: Message, seconds: float) -> None:
    """Return once the rest of `keep` needs at most so long, at the link's speed so far.

    Members wait long for an update, but only briefly after its sum: for shared metrics, or to confirm the last model.
    """
    arrived = sum(raw.data.size for raw in call["tensors"].values())
    left = sum(map(len, call["following"]))
    for piece in call["following"]:
        size = len(memoryview(piece))  # This waits for it.
        arrived += size
        left -= size
        if (time.monotonic() - call["began"]) * left <= seconds * arrived:
            return


def _fingerprint(raw: RawTensor) -> object:
    return raw.dtype, raw.shape, blake3(raw.data.data if raw.data.size else b"").digest()


def _mistakes_in(call: Message) -> list[Mistake]:
    try:
        return MISTAKES.validate_python(call.get("mistakes", []))[:MAX_MISTAKES]
    except ValueError as error:
        raise invalid("no valid list of mistakes") from error


def _note_in(call: Message) -> Note:
    try:
        return decoded(call["kept"])
    except ValueError as error:
        raise invalid("no valid note of the script") from error


def _values_in(call: Message) -> Values:
    try:
        return decode_values(call["kept"])
    except ValueError as error:
        raise invalid("no valid statistics") from error


def _load_nothing(*_: Any) -> None:
    """Stand in for `Load` and `Move`: the model is on the other machine."""
