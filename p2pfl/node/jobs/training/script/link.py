"""A peer's connection to its script. If the script ends, the next one that connects takes its place."""

import selectors
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Protocol

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.terms import AveragingTerms
from p2pfl.core.terms.shared import SharedTerms
from p2pfl.node.charter.weighting import count_fault
from p2pfl.node.disk.run_files import SOCKET_FILE, STATE_FOLDER
from p2pfl.node.jobs.training.script.account import NO_STEPS, ScriptAccount, unit_fault
from p2pfl.node.jobs.training.script.channel import Channel, listen
from p2pfl.node.jobs.training.script.described import change_between
from p2pfl.node.jobs.training.script.messages import (
    AnyMessage,
    Evaluate,
    Evaluated,
    Hello,
    Notice,
    Pooled,
    Refusal,
    Request,
    Start,
    Sum,
    Totals,
    Train,
    TrainAnswer,
    packed,
    release_fault,
    unpacked,
)
from p2pfl.node.jobs.training.script.values import Values, checked_statistics, metrics_fault

Summer = Callable[[Values, Callable[[], bool]], Totals]
"""Sums a script's statistics over all members. The function tells whether that script has gone meanwhile. A
`P2pflError` ends only the script."""
NOT_SUMMED = "p2pfl.join: the job sums statistics before it trains; call p2pfl.secure_sum before joining"


class Checks(Protocol):
    """Looks at each round. A refusal ends the script."""

    def before_round(self) -> Refusal | None:
        """Check the script that is about to train."""

    def after_round(self, request: Train, answer: TrainAnswer) -> Refusal | None:
        """Check its answer."""


class ScriptLink:
    """The connection to the current script. The constructor returns when the first one has connected.

    Attributes:
        hello: what the current script has said of itself.
        state_folder: where large states of `keep` are written as they arrive.
        summer: answers `p2pfl.secure_sum`, in the thread that accepts the script. It gets only listed statistics.
        account: pays for each request to train; None without DP-SGD.
        checks: those of a running peer; None before it runs.
        has_trained: whether an update of any script was accepted.
        is_awaited: whether `wait` blocks, because no script is connected. Any thread may read it.
        needs_constants: whether this script has not yet been sent the tensors that training never changes.
        needs_kept_state: whether it has not yet been sent the stored states, such as that of the optimizer.
        validates: what it has last said under that name.
    """

    hello: Hello

    def __init__(
        self,
        run: Path,
        averaging: AveragingTerms | None = None,
        shared: SharedTerms | None = None,
        summer: Summer | None = None,
        account: ScriptAccount | None = None,
    ) -> None:
        self.account = account
        self.state_folder = run / STATE_FOLDER
        self._shared = shared
        self.summer = summer
        self._averaging = averaging or AveragingTerms()
        self._listener = listen(run)
        weakref.finalize(self, self._listener.close)
        weakref.finalize(self, (run / SOCKET_FILE).unlink, missing_ok=True)  # programs for backups stumble over it
        self._channel: Channel | None = None
        self._turn = threading.Lock()
        """Held from a request to its answer. While it is free, the script waits for a message."""
        self._warnings: deque[str] = deque()
        """Those that the script has yet to be sent."""
        self._warned: set[str] = set()
        self._has_greeted = False
        self._is_announced = False
        self._unconfirmed: list[str] = []
        """The warnings in the request that the script has yet to answer."""
        self.checks: Checks | None = None
        self.has_trained = False
        self.wait()

    def wait(self) -> None:
        """Return when a script is connected."""
        while self._channel is None:
            self.is_awaited = True
            self._accept()
        self.is_awaited = False

    def has_script(self) -> bool:
        """Return whether a script is connected. Accept one that has come meanwhile, but wait for none."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._listener, selectors.EVENT_READ)
            while self._channel is None and selector.select(0):
                self._accept()
        return self._channel is not None

    def _accept(self) -> None:
        channel = Channel(self._listener.accept()[0])
        with suppress(OSError):
            self._greet(channel)
        if self._channel is None:  # The script was refused, has gone, or has only summed.
            channel.close()

    def _greet(self, channel: Channel) -> None:
        """Read a script's hello, and either accept the script or tell it why not."""
        received = channel.receive()
        if fault := release_fault(received):
            channel.send(packed(Refusal(f"p2pfl.join: {fault}")))
            return
        if received.get("kind") == Sum.__name__:
            channel.send(packed(self._sum(unpacked(Sum, received).values, channel)))
            return
        hello = unpacked(Hello, received)
        if self._shared is not None and self._shared.sums_statistics and not hello.has_summed:
            channel.send(packed(Refusal(NOT_SUMMED)))
            return
        if fault := self._data_fault(hello):
            channel.send(packed(Refusal(f"p2pfl.join: {fault}")))
            return
        if self.account is not None:
            self.account.admit(hello.unit)
        # The model has learned under the earlier values.
        if self.has_trained and (differences := hello.same.items() ^ self.hello.same.items()):
            key, _ = min(differences)
            refusal = f"p2pfl.join: same[{key!r}] is not as when this training began; give what the first script gave"
            channel.send(packed(Refusal(refusal)))
            return
        if self.has_trained and (change := change_between(self.hello.described, hello.described)):
            channel.send(packed(Refusal(f"p2pfl.join: {change}")))
            return
        copies = {name: replace(raw, data=raw.data.copy()) for name, raw in hello.tensors.items()}
        self.hello = replace(hello, tensors=copies)
        self._has_greeted = True
        self._warned = set(self._warnings)
        self._channel = channel
        self.needs_constants = True
        self.needs_kept_state = True
        self.validates = hello.validates

    def _data_fault(self, hello: Hello) -> str:
        if self.account is not None:
            if hello.tensors:  # Their shapes and initial values are the script's, and no noise covers them.
                return f"under DP-SGD, the personal {min(hello.tensors)} cannot have its own shape; use the job's shape"
            fault = unit_fault(hello.unit, self.account.unit)
            if fault or self.account.hides_count:
                return fault
        # The first script's count gives the member's weight.
        return "" if self._has_greeted else count_fault(self._averaging, hello.examples)

    def _sum(self, values: Values, channel: Channel) -> Totals | Refusal:
        if self._shared is None or self.summer is None:
            return Refusal("p2pfl.secure_sum: the job lists no statistics; propose one --like a trial of this script")
        try:
            return self.summer(
                checked_statistics(self._shared.statistics, values), lambda: not channel.is_silent_for(0)
            )
        except P2pflError as error:
            return Refusal(str(error), of_update=not isinstance(error, InvalidConfig))

    def announce(self, request: Train) -> None:
        """Send a request whose `start` is not known yet. Then call `ask` with it, or `withdraw`. Raises as `ask`."""
        if (admitted := self._admitted(request)) is not None:
            self._turn.acquire()
            self._is_announced = True
            self._send_request(admitted)

    def withdraw(self) -> None:
        """End the connection if the script waits for a start that will not come."""
        if self._is_announced:
            self._is_announced = False
            self._hang_up()
            self._turn.release()

    def ask[Message: AnyMessage](self, request: Request, expected: type[Message]) -> Message | None:
        """Return the script's answer; None if it is gone or was refused. Its first request must have the constants.

        Raises:
            BudgetSpent: a request to train cannot be paid, and was not sent.
        """
        shares = isinstance(request, Evaluate) and request.shares
        if isinstance(request, Train) and request.has_start:
            answer = self._exchange_start(Start(request.start or {}), expected)
            request = replace(request, tensors=request.trained_from, start=None)
        else:
            answer = self._exchange(request, expected)
        self._send_warnings()
        if shares and isinstance(answer, Evaluated) and not answer.withheld:
            listed = {} if self._shared is None else self._shared.metrics
            if fault := metrics_fault(listed, answer.shared, answer.values):
                self.refuse(fault)
                return None
        if isinstance(request, Train) and isinstance(answer, TrainAnswer):
            if self.account is not None:
                answer.loss = None  # It has no noise, so it may not even get an update refused.
                if not answer.steps:
                    self.refuse(NO_STEPS)
                    return None
            if self.checks is not None and (refusal := self.checks.after_round(request, answer)):
                self._refuse(refusal)
                return None
            self.has_trained = True
            self.validates = answer.validates
        return answer

    def warn(self, warning: str) -> None:
        """Let the script show a warning once, as soon as it listens. Any thread may call this."""
        if warning not in self._warned:
            self._warned.add(warning)
            self._warnings.append(warning)
            self._send_warnings()

    def refuse(self, reason: str) -> None:
        """End the script with this error, if one is connected."""
        self._refuse(Refusal(f"p2pfl.join: {reason}"))

    def refuse_if_waiting(self, reason: str) -> None:
        """Do `refuse` from any thread, unless the script is at work."""
        if self._turn.acquire(blocking=False):
            self._send(Refusal(f"p2pfl.join: {reason}"))
            self._turn.release()

    def _is_listening(self) -> bool:
        """Return whether a script waits for a request. One that has ended since its last answer must cost no budget."""
        with self._turn:
            if self._channel is not None and not self._channel.is_silent_for(0):
                self._hang_up()
            return self._channel is not None

    def _admitted(self, request: Request) -> Request | None:
        """Check the script, and pay for its steps. Return the request to send; None if no script would get it."""
        is_checked = isinstance(request, Train) or (isinstance(request, Evaluate) and request.shares)
        if is_checked and self.checks is not None and (refusal := self.checks.before_round()):
            self._refuse(refusal)
        if isinstance(request, Train) and self.account is not None:
            return self.account.paid(request) if self._is_listening() else None
        return request

    def _exchange[Message: AnyMessage](self, request: Request, expected: type[Message]) -> Message | None:
        if (admitted := self._admitted(request)) is None:
            return None
        with self._turn:
            self._send_request(admitted)
            return self._receive(expected)

    def _exchange_start[Message: AnyMessage](self, start: Start, expected: type[Message]) -> Message | None:
        if not self._is_announced:
            return None
        self._is_announced = False
        try:
            with self._losing_script():
                if self._channel is not None:
                    self._channel.send(packed(start), follows=True)
            return self._receive(expected)
        finally:
            self._turn.release()

    def _send_request(self, request: Request) -> None:
        if self._channel is None:
            return
        self._unconfirmed = [self._warnings.popleft() for _ in range(len(self._warnings))]
        with self._losing_script():
            self._channel.send(packed(replace(request, warnings=self._unconfirmed)))
            if not isinstance(request, Pooled):
                self.needs_constants = False

    def _receive[Message: AnyMessage](self, expected: type[Message]) -> Message | None:
        with self._losing_script():
            if self._channel is not None:
                return unpacked(expected, self._channel.receive(self.state_folder if expected is TrainAnswer else None))
        return None

    @contextmanager
    def _losing_script(self) -> Iterator[None]:
        """Hang up if the connection fails between a request and its answer."""
        try:
            yield
        except OSError:
            self._warnings.extend(self._unconfirmed)  # for the next script
            self._hang_up()

    def _send_warnings(self) -> None:
        if self._turn.acquire(blocking=False):
            while self._warnings and self._send(Notice(self._warnings[0])):
                self._warnings.popleft()
            self._turn.release()

    def _refuse(self, refusal: Refusal) -> None:
        with self._turn:
            if self._channel is not None:  # A script that is cut off while it sends would never learn why.
                self._channel.finish_receiving()
            self._send(refusal)
            self._hang_up()

    def _send(self, message: Notice | Refusal) -> bool:
        """Send what needs no answer; return whether that has worked."""
        if self._channel is not None:
            with suppress(OSError):
                self._channel.send(packed(message))
                return True
        return False

    def _hang_up(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None
