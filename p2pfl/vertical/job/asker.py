"""Asks the partners of a vertical model for their parts of the scores of some people.

Such a model is trained by members that have different columns about the same people. `Asker` runs at the *label
holder*, the member that scores. A partner first sends its *table* of hidden values for all its people. A *look-up* then
opens the value of one id, and the partner allows only so many in a day. `connection.py` makes these *exchanges*.

Any number of threads may ask, each with a deadline of its own. Each partner has a `_Worker`, whose thread makes one
exchange at a time. Requests that arrive meanwhile wait, and are then asked together. So many clients need only one
stream, and a large table goes on arriving after the request that called for it has timed out.
"""

import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field

import numpy as np
import trio

from p2pfl.core.errors import OwnPeerDown, P2pflError, RemoteError, TransportError
from p2pfl.crypto.draws import Array
from p2pfl.models.deadline import Deadline
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.vertical.inference.scoring import Answers
from p2pfl.vertical.job.connection import DUMMY_ID_BYTES, Connection, Partner
from p2pfl.vertical.job.lookups import ping
from p2pfl.vertical.models import Model
from p2pfl.vertical.terms import VerticalCharter

LINGER_SECONDS = 30.0
"""How long a worker keeps its stream for the next request. Opening one costs more than an exchange on it."""
KNOCK_SECONDS = 5.0
"""How long `Asker.knock` waits for a partner."""

Failure = str
"""Why a partner has given no answers, as a line for the user."""
NO_FAILURE: Failure = ""
"""In place of a failure: all is well."""


@dataclass(frozen=True, eq=False)
class _Request:
    """The arguments of `Asker.look_up`, for one partner. The worker's thread sets `outcome`."""

    ids: Sequence[bytes]
    x: Array
    tell: Callable[[str], None]
    outcome: Future[Answers | Failure] = field(default_factory=Future)


class Asker:
    """Asks all partners of a job in parallel, through a worker for each."""

    def __init__(self, job: OwnJob[VerticalCharter], model: Model) -> None:
        self._columns = len(model.columns)
        self._workers = {partner: _Worker(job, model, partner) for partner in model.widths}

    def look_up(
        self, ids: Sequence[bytes], x: Array, tell: Callable[[str], None], deadline: Deadline | None = None
    ) -> dict[str, Answers | Failure]:
        """Return each partner's answers about some rows, or why it gave none.

        `x` has the label holder's columns, [columns, rows]. `tell` gets lines on the progress.
        """
        requests = {partner: worker.submit(_Request(ids, x, tell)) for partner, worker in self._workers.items()}
        return {partner: self._workers[partner].wait(request, deadline) for partner, request in requests.items()}

    def warm_up(self, deadline: Deadline) -> None:
        """Have the partners prepare and send their tables, so that the first applicant need not wait for that.

        It looks up an id that nobody has, which costs one of the day's look-ups.
        """
        self.look_up([os.urandom(DUMMY_ID_BYTES)], np.zeros((self._columns, 1)), lambda _: None, deadline)

    def knock(self) -> dict[str, Failure]:
        """Ping each partner, and return why it does not answer, or `NO_FAILURE`.

        A ping costs no look-up. It also keeps the partner's answering process alive, which ends when it is idle.
        """
        return {partner: worker.knock() for partner, worker in self._workers.items()}


class _Worker:
    """The requests to one partner, and the thread that serves them.

    The thread ends, and closes its stream, when no request waits after an exchange. If the worker
    `_is_used_repeatedly`, the thread first waits `LINGER_SECONDS` for one. A later request starts a new thread.
    """

    def __init__(self, job: OwnJob[VerticalCharter], model: Model, partner: str) -> None:
        self._job = job
        self._partner = partner
        self._partner_state = Partner(job, model, partner)  # It is kept from one stream to the next.
        self._exchanges = 0  # How many have ended, failed ones too, in all threads of this worker.
        self._progress = ""  # The last line on the progress of the present exchange.
        self._refusal = NO_FAILURE  # Why the partner has refused the last exchange that reached it, if it has.
        self._lock = threading.Condition()  # Guards `_waiting` and `_has_thread`.
        self._waiting: list[_Request] = []
        self._has_thread = False

    @property
    def _is_used_repeatedly(self) -> bool:
        """Whether at least two exchanges have ended, so that more requests are likely."""
        return self._exchanges > 1

    def submit(self, request: _Request) -> _Request:
        """Add a request to those that wait, and return it."""
        with self._lock:
            self._waiting.append(request)
            self._lock.notify()
            if not self._has_thread:
                threading.Thread(target=trio.run, args=[self._serve], daemon=True).start()
                self._has_thread = True
        return request

    def wait(self, request: _Request, deadline: Deadline | None) -> Answers | Failure:
        """Return a request's outcome. One that is still queued at the deadline is dropped, and costs no look-up."""
        if deadline is None:
            return request.outcome.result()
        try:
            return request.outcome.result(deadline.left())
        except TimeoutError:
            with self._lock:
                self._waiting = [each for each in self._waiting if each is not request]
        late = f"{self._partner} has not answered within {deadline.seconds:g} s"
        return f"{late} ({self._progress})" if self._progress else late

    def knock(self) -> Failure:
        """Return why the partner does not answer, or why it has refused the last request; else `NO_FAILURE`."""

        async def ping_in_time() -> None:
            with trio.fail_after(KNOCK_SECONDS):
                async with self._job.ask(self._partner) as stream:
                    await ping(stream)

        try:
            trio.run(ping_in_time)
        except trio.TooSlowError:
            return f"{self._partner} has not answered within {KNOCK_SECONDS:g} s"
        except P2pflError as error:
            return self._why(error)
        return self._refusal

    async def _serve(self) -> None:
        """Serve the waiting requests, until there are none."""
        connection = Connection(self._job, self._partner_state)
        try:
            while requests := self._take_waiting():
                await self._ask_together(connection, requests)
                self._exchanges += 1
        finally:
            await connection.close()

    def _take_waiting(self) -> list[_Request]:
        """Return all requests that wait. If there are none, the thread must end."""
        with self._lock:
            # A program that asks only once must leave no stream open: a peer accepts only four streams at a time, and
            # resets the oldest for a fifth.
            if self._is_used_repeatedly:
                self._lock.wait_for(lambda: self._waiting, LINGER_SECONDS)
            requests = self._waiting
            self._waiting = []
            self._has_thread = bool(requests)
        return requests

    async def _ask_together(self, connection: Connection, requests: list[_Request]) -> None:
        """Give each request its outcome from one exchange."""

        def tell(line: str) -> None:
            self._progress = line
            for request in requests:
                request.tell(line)

        ids = [each for request in requests for each in request.ids]
        try:
            answers = await self._answers(connection, ids, np.hstack([request.x for request in requests]), tell)
        except Exception as error:  # noqa: BLE001 - it is raised in each thread that waits
            for request in requests:
                request.outcome.set_exception(error)
            return
        self._progress = ""
        first_row = 0
        for request in requests:
            rows = slice(first_row, first_row + len(request.ids))
            first_row = rows.stop
            if isinstance(answers, Failure):
                request.outcome.set_result(answers)
            else:
                request.outcome.set_result(Answers(answers.is_known[rows], answers.given[:, rows]))

    async def _answers(
        self, connection: Connection, ids: list[bytes], x: Array, tell: Callable[[str], None]
    ) -> Answers | Failure:
        try:
            answers = await connection.ask(ids, x, tell)
        except trio.TooSlowError:
            return f"{self._partner} is absent: its peer is connected, but does not answer"
        except P2pflError as error:
            return self._why(error)
        self._refusal = answers if isinstance(answers, Failure) else NO_FAILURE
        return answers

    def _why(self, error: P2pflError) -> Failure:
        """Return the line for the user that says why this error has left the partner's answers missing."""
        if isinstance(error, RemoteError):
            return f"{self._partner} broke the protocol: {error.reason}"
        if not isinstance(error, TransportError):
            return f"{self._partner} was not asked: {error}"
        if self._job.has_refused(self._partner):
            return f"{self._partner} has refused the job since the training, and answers no more"
        if self._job.has_refused(self._job.member):
            return f"{self._partner} was not asked: {self._job.member} has refused the job since the training"
        if isinstance(error, OwnPeerDown):
            return f"{self._partner} is absent: {error}"
        return f"{self._partner} is absent: its peer does not answer"
