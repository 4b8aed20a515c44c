"""The `Link` of a script whose peer is on another machine. It hides lost connections from the script.

To the peer, each new connection is a new script: after the hello, it repeats its request if it has got no answer. The
link reconnects at once, even while the script trains, because a peer without a script soon counts as absent.

Invariant: an answer is sent only while the peer waits with the very request that the script has answered.
"""

import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import asdict, replace
from typing import Any

import numpy as np
from pydantic import TypeAdapter, ValidationError

from p2pfl.core import errors
from p2pfl.core.errors import InvalidConfig, P2pflError, RoundFailed
from p2pfl.core.text import printable
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.disk.mistakes_file import MAX_MISTAKES, MISTAKES
from p2pfl.node.disk.own_statistics import Statistics
from p2pfl.node.disk.script_notes import Note, encoded
from p2pfl.node.jobs.training.script.channel import KEPT_IN_MEMORY
from p2pfl.node.jobs.training.script.messages import (
    Answer,
    Hello,
    Pooled,
    Request,
    Train,
    TrainAnswer,
    bytes_of,
    json_of,
    request_in,
)
from p2pfl.node.jobs.training.script.values import Values, decode_values, encode_values
from p2pfl.script.links.link import Load, Move
from p2pfl.script.links.outcome import Outcome
from p2pfl.script.links.remote.wire import Message, Wire, allowed_shapes, invalid
from p2pfl.script.links.terms import Terms
from p2pfl.script.warning import Mistake, record_with, warn_at_script

MAX_RECONNECTS = 180
"""So many attempts in a row take about half an hour (a guess at how long a GPU is worth holding)."""
MAX_FIRST_ATTEMPTS = 35
"""About five minutes, so that a short outage does not use up the jobs in a cluster's queue. A guess."""
MAX_PAUSE_SECONDS = 10.0
_SSH_FAILED = 255
"""The exit code of ssh for its own errors. It does not tell an outage from a wrong key."""
_LAST_CALL = """
import sys
from p2pfl.node.disk.mistakes_file import MISTAKES
from p2pfl.script.links.opening import open_link
with open_link(".", sys.argv[1] or None) as link:
    link._mistakes.extend(MISTAKES.validate_json(sys.stdin.buffer.read()))
    link._call_once_more(sys.argv[2])
"""


class RemoteLink:
    """A `p2pfl.script.links.link.Link` over connections that `dial` makes. Close it after use.

    Its methods raise the errors of the link at the other end, `InvalidConfig` if the first connection fails, and
    `RoundFailed` if a lost one cannot be renewed.
    """

    def __init__(self, dial: Callable[[], AbstractContextManager[Wire]], job: str | None) -> None:
        self._dial = dial
        self._job = job
        self._closed = threading.Event()
        self._turn = threading.Lock()
        """Held by the thread that uses the connection, or any of the attributes below."""
        self._connection = ExitStack()
        self._wire: Wire | None = None
        self._terms: Terms | None = None
        self._has_reached_server = False
        self._failures = 0
        self._warnings: list[str] = []
        self._is_connected = False
        """Whether the script is between `connect` and `disconnect`."""
        self._hello: Hello | None = None
        self._given: Request | None = None
        """The request on which the script works."""
        self._pending: Request | None = None
        """The request with which the peer waits on this connection."""
        self._evaluated: Mapping[str, RawTensor] = {}
        """The tensors of the last `Evaluate`, which the next `Train` need not bring again."""
        self._mistakes: deque[Mistake] = deque(maxlen=MAX_MISTAKES)
        """Those that the next call takes to the peer's machine. The script adds to them without `_turn`."""
        record_with(self._record)

    def terms(self) -> Terms:
        """See `Link.terms`."""
        return self._for_script(lambda: _value_in(self._call("terms"), Terms))

    def secure_sum(self, values: Values) -> Values:
        """See `Link.secure_sum`. Asking again is safe, because the peer sends only the values that it has stored."""
        return decode_values(self._for_script(lambda: self._call("secure_sum", kept=[encode_values(values)]))["kept"])

    def outcome(self) -> Outcome:
        """See `Link.outcome`."""
        return self._for_script(lambda: _value_in(self._call("outcome"), Outcome))

    def final_metrics(self) -> Values:
        """See `Link.final_metrics`."""
        return decode_values(self._for_script(lambda: self._call("final_metrics"))["kept"])

    def connect(self) -> bool:
        """See `Link.connect`."""
        return self._for_script(self._connect)

    def exchange(self, answer: Answer, load: Load) -> Request | None:
        """See `Link.exchange`."""
        request = self._for_script(lambda: self._exchange(answer))
        if request is not None:
            load(request.tensors)
        return request

    def load_start(self, request: Train, move: Move) -> None:
        """See `Link.load_start`. The start has come with the request."""
        move(request.tensors, request.start or {})

    def load_last_average(self, load: Load) -> Mapping[str, RawTensor]:
        """See `Link.load_last_average`."""
        tensors: dict[str, RawTensor] = self._for_script(lambda: self._call("load_last_average"))["tensors"]
        load(tensors)
        return tensors

    def initial_model(self) -> Mapping[str, RawTensor]:
        """See `Link.initial_model`."""
        tensors: dict[str, RawTensor] = self._for_script(lambda: self._call("initial_model"))["tensors"]
        return tensors

    def store_note(self, note: Note) -> None:
        """See `KeepsNotes.store_note`."""
        self._for_script(lambda: self._call("store_note", kept=[encoded(note)]))

    def store_statistics(self, own: Statistics, rounds: int) -> None:
        """See `KeepsStatistics.store_statistics`."""
        self._for_script(lambda: self._call("store_statistics", value=rounds, tensors=own))

    def own_statistics(self, sample: Statistics, rounds: int | None) -> Statistics:
        """See `KeepsStatistics.own_statistics`."""
        own: Statistics = self._for_script(lambda: self._call("own_statistics", value=rounds, tensors=sample))[
            "tensors"
        ]
        return own

    def uses_own_statistics(self, *, choice: bool | None) -> bool:
        """See `KeepsStatistics.uses_own_statistics`."""
        return bool(self._for_script(lambda: self._call("uses_own_statistics", value=choice)).get("value"))

    def begin_repeat(self) -> bool:
        """See `Resumable.begin_repeat`."""
        return bool(self._for_script(lambda: self._call("begin_repeat")).get("value"))

    def stored_keep(self) -> bytes:
        """See `Resumable.stored_keep`."""
        return bytes(self._for_script(lambda: self._call("stored_keep"))["kept"])

    def store_callbacks(self, states: bytes) -> None:
        """See `KeepsCallbacks.store_callbacks`."""
        self._for_script(lambda: self._call("store_callbacks", kept=[states]))

    def stored_callbacks(self) -> bytes:
        """See `KeepsCallbacks.stored_callbacks`."""
        return bytes(self._for_script(lambda: self._call("stored_callbacks"))["kept"])

    def note_end(self) -> None:
        """Connect once more for `Resumable.note_end`. If that fails, a later script only repeats a step."""
        self._call_once_more("note_end")

    def _record(self, mistake: Mistake) -> None:
        self._mistakes.append(mistake)
        if mistake.outcome == "stopped" and self._closed.is_set():  # After a failure at the exit, no call may follow.
            self._call_once_more("terms")

    def _call_once_more(self, method: str) -> None:
        try:
            threading.Thread(daemon=True).start()
        except RuntimeError:  # A wire needs threads, and Python 3.12 starts none in an exit handler.
            command = [sys.executable, "-P", "-c", _LAST_CALL, self._job or "", method]
            subprocess.run(command, input=MISTAKES.dump_json(list(self._mistakes)), check=False)  # noqa: S603
            return
        with self._turn, suppress(ConnectionError, P2pflError):
            try:
                self._open()
                self._call(method)
            finally:
                self._hang_up()

    def disconnect(self) -> None:
        """See `Link.disconnect`."""
        with self._turn:
            self._is_connected = False
            self._hello = self._given = self._pending = None
            self._evaluated = {}
        self._for_script(lambda: self._call("disconnect"))

    def close(self) -> None:
        """End the connection for good."""
        self._closed.set()
        while not self._turn.acquire(timeout=0.1):  # `_watch` may be waiting for the peer.
            self._connection.pop_all().close()
        if self._mistakes:
            with suppress(ConnectionError, P2pflError):
                self._call("terms")
        self._hang_up()
        self._turn.release()

    def _connect(self) -> bool:
        self._is_connected = bool(self._call("connect").get("value"))
        return self._is_connected

    def _exchange(self, answer: Answer) -> Request | None:
        if isinstance(answer, Hello) and self._hello is None:  # A new connection has sent it again already.
            self._hello = answer
            self._send(answer)
        elif self._given and self._pending and _repeats(self._pending, self._given):
            shown = self._given.warnings
            self._warnings += [f"p2pfl.join: {each}" for each in self._pending.warnings if each not in shown]
            self._send(answer)
        # Otherwise the peer has gone on: it got the answer before the connection broke, or needs it no longer.
        self._given = self._pending
        return self._given

    def _send(self, answer: Answer) -> None:
        """Send the hello or an answer, and wait for the next request."""
        if isinstance(answer, TrainAnswer) and self._hello is not None:
            self._hello = replace(self._hello, validates=answer.validates)  # for a new connection
        content = bytes_of(answer)
        if isinstance(answer, TrainAnswer) and sum(map(len, answer.kept)) > KEPT_IN_MEMORY:
            content["following"] = content.pop("kept")  # The peer sums the weights meanwhile.
        reply = self._call("exchange", value=json_of(answer), **content)
        self._pending = None
        if reply.get("value") is not None:
            self._pending = self._request_in(reply)

    def _request_in(self, reply: Message) -> Request:
        try:
            tensors = {name: self._evaluated[name] for name in reply["as_evaluated"]} | reply["tensors"]
        except (KeyError, TypeError) as error:
            raise invalid("the name of a tensor that it has not sent") from error
        request = request_in(reply["value"] | {"tensors": tensors, "kept": bytearray(reply["kept"])})
        if not isinstance(request, Pooled):
            self._evaluated = {} if isinstance(request, Train) else request.tensors
        return request

    def _call(self, method: str, **arguments: Any) -> Message:
        if self._wire is None:
            raise ConnectionError("not connected")
        if self._terms is not None:
            self._wire.shapes = allowed_shapes(self._terms, self._hello)
        mistakes = [] if method == "open" else list(self._mistakes)
        self._wire.send({"call": method, "mistakes": [asdict(each) for each in mistakes], **arguments})
        reply = self._wire.receive()
        for _ in mistakes:
            self._mistakes.popleft()
        if "error" in reply:
            raise _error_in(reply)
        self._warnings += reply.get("warnings", ())
        return reply

    def _for_script[Result](self, step: Callable[[], Result]) -> Result:
        """Carry out a step in the script's thread, and show its warnings there."""
        with self._turn:
            result = self._with_reconnects(step)
            self._failures = 0
            while self._warnings:
                warn_at_script(printable(self._warnings.pop(0)))
        return result

    def _watch(self, wire: Wire) -> None:
        """Renew a connection that is lost while the script trains. An error comes again in the script's next call."""
        wire.ended.wait()
        with self._turn, suppress(P2pflError):
            if wire is self._wire:
                self._with_reconnects(lambda: self._call("terms"))

    def _with_reconnects[Result](self, step: Callable[[], Result]) -> Result:
        while not self._closed.is_set():
            try:
                if self._wire is None:
                    self._open()
                return step()
            except ConnectionError as error:
                wire = self._wire
                self._hang_up()
                self._pause_after(error, may_be_outage=wire is not None and wire.exit_code == _SSH_FAILED)
            except BaseException:  # After Ctrl-C, too: the next call must not get this one's reply.
                self._hang_up()
                raise
        raise InvalidConfig("p2pfl.join: the link is closed; use the federation inside its with block")

    def _open(self) -> None:
        """Make a connection, and bring it to where the last one was."""
        self._wire = self._connection.enter_context(self._dial())
        threading.Thread(target=self._watch, args=(self._wire,), daemon=True).start()
        terms = _value_in(self._call("open", value=self._job), Terms)
        if self._terms is not None and terms.charter_text != self._terms.charter_text:  # A job's never changes.
            raise InvalidConfig("P2PFL_VIA now leads to another job; correct the key's command=, and start again")
        self._terms = terms
        if self._failures:
            sys.stderr.write("p2pfl.join: reconnected to the peer's machine\n")
        if self._is_connected and self._connect() and self._hello is not None:
            self._send(self._hello)

    def _hang_up(self) -> None:
        if self._wire is not None and self._wire.is_greeted:
            self._has_reached_server = True
        self._wire = self._pending = None
        self._connection.pop_all().close()

    def _pause_after(self, error: ConnectionError, *, may_be_outage: bool) -> None:
        """Wait before the next attempt, or raise if there is to be none."""
        if not (self._has_reached_server or (may_be_outage and self._failures < MAX_FIRST_ATTEMPTS)):
            raise InvalidConfig(
                f"P2PFL_VIA: its command did not reach p2pfl script-link: {error}; see what it has printed above, and "
                "check that it needs no password or confirmation"
            ) from error
        if self._failures >= MAX_RECONNECTS:
            raise RoundFailed(
                f"P2PFL_VIA: {MAX_RECONNECTS} attempts to reconnect have failed: {error}; "
                "start the script again when the peer's machine can be reached"
            ) from error
        if not self._failures and not self._closed.is_set():
            problem = "lost" if self._has_reached_server else "cannot reach"
            sys.stderr.write(f"p2pfl.join: {problem} the peer's machine: {error}; reconnecting\n")
        self._closed.wait(min(self._failures, MAX_PAUSE_SECONDS))
        self._failures += 1


def _repeats(request: Request, earlier: Request) -> bool:
    """Return whether a request asks for the same as an earlier one. It may have the frozen tensors in addition."""
    if request is earlier:
        return True
    if any(getattr(request, name, None) != getattr(earlier, name, None) for name in ("round", "shares")):
        return False
    if isinstance(request, Pooled):
        return bool(bytes_of(request)["kept"] == bytes_of(earlier)["kept"])
    tensors, before = (each.trained_from if isinstance(each, Train) else each.tensors for each in (request, earlier))
    return all(name in tensors and np.array_equal(tensors[name].data, raw.data) for name, raw in before.items())


def _value_in[Value](reply: Message, kind: type[Value]) -> Value:
    try:
        return TypeAdapter(kind).validate_python(reply.get("value"))
    except ValidationError as error:
        raise invalid(f"no valid {kind.__name__.lower()}") from error


def _error_in(reply: Message) -> P2pflError:
    """Return the other end's error in its own class, so that a script catches it as it would there."""
    kind = vars(errors).get(str(reply.get("class")))
    text = printable(str(reply["error"]))
    return kind(text) if isinstance(kind, type) and issubclass(kind, P2pflError) else P2pflError(text)
