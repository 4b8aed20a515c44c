"""Finds the model with which a peer begins when a training continues under a new charter.

Members may have stopped in different rounds, and new ones have no average, so each asks the others for their last.
It fetches a later one only if more members name it than may collude, or if it has a proof. In the run folder:

    OFFERED_FILE   the latest average that this peer has, which others may fetch
    CARRIED_FILE   this member's own last model under the earlier charter, which never leaves it
    START_FILE     the outcome: the model to begin with
"""

import time
from collections.abc import Callable, Collection
from contextlib import suppress
from enum import Enum, auto

import trio

from p2pfl.core.charter import Charter
from p2pfl.core.errors import P2pflError, RemoteError, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.core.trace import State
from p2pfl.crypto.identity import Identity
from p2pfl.node.charter.averages import Averages
from p2pfl.node.charter.draft_exchange import ignore_lane, ignore_refusal, transport_under, unwrapped
from p2pfl.node.charter.draft_server import DraftServer
from p2pfl.node.charter.protocol import PROTOCOL, fetch_start
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import CARRIED_FILE, OFFERED_FILE, START_FILE
from p2pfl.node.disk.start_file import start_in, write_start
from p2pfl.node.disk.store import link, write_quickly
from p2pfl.node.jobs.training.average_fetcher import Answers, AverageFetcher, stream_to
from p2pfl.node.monitoring.status_file import STATUS_FILE, Progress

RETRY = 0.5
"""Seconds until the other members are asked again. A guess."""
PATIENCE = 30.0
"""How long to wait for members who do not answer, in seconds, once there is a model to begin with. A guess: the others
change to the new charter at the end of the same round."""
LINGER = 5.0
"""The longest time that a peer which is done waits for the others' questions, in seconds. A guess. It needs a limit,
because a peer that already trains answers questions, but asks none."""


class _Source(Enum):
    """Where the model to begin with comes from. A peer takes the first of these that it has."""

    AVERAGE = auto()
    """Its own last average, or a later one that it has fetched."""
    MEDIAN = auto()
    """The median of several members' averages."""
    OWN_MODEL = auto()
    """Its own last model. It has that without an average if release 0.1 began the change of the charter."""
    INITIAL_MODEL = auto()
    """The charter's untrained model."""


def agreed_start(
    home: Home,
    charter: Charter,
    identity: Identity,
    veterans: Collection[str],
    absent: Collection[str],
    tell: Callable[[str], None],
) -> None:
    """Find the model to begin with, and write it into the run folder. Does it only once.

    Args:
        home: the member, under the new charter.
        charter: that charter.
        identity: the member's key.
        veterans: the members of the earlier charter, whose peers change to this one now; empty if that is not known.
        absent: those of them who were away when this peer changed. A peer with an average does not wait for them.
        tell: called with a line when others are missing.

    Raises:
        P2pflError: nobody has a model, or the network cannot be used.
    """
    if (home.run_path / START_FILE).exists():
        return
    with unwrapped():
        trio.run(_Handover(home, charter, identity, veterans, absent, tell).agree)


class _Handover:
    """One peer's questions and answers about the model to begin with; see `agreed_start`."""

    def __init__(
        self,
        home: Home,
        charter: Charter,
        identity: Identity,
        veterans: Collection[str],
        absent: Collection[str],
        tell: Callable[[str], None],
    ) -> None:
        self._home = home
        self._charter = charter
        self._tell = tell
        self._others = {PeerId(member.peer_id): member for member in charter.members}
        del self._others[identity.peer_id]
        # New members have no model, so nobody needs to wait for them.
        awaited = {peer for peer, member in self._others.items() if not veterans or member.name in veterans}
        absent_peers = {peer for peer, member in self._others.items() if member.name in absent}
        self._answers = Answers(charter, awaited, absent_peers)
        self._transport = transport_under(home, charter, identity, is_visit=False)
        self._fetcher = AverageFetcher(home, charter, self._transport, self._others, tell)

    async def agree(self) -> None:
        """Find the model and write it, and answer the others' questions meanwhile."""
        failure = None
        async with self._transport.run(self._home.config.listen, ignore_lane, ignore_refusal):
            server = DraftServer(None, Averages(self._home, self._charter), self._charter)
            self._transport.set_stream_handler(PROTOCOL, server.serve)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._transport.keep_reachable, self._home.config.announce)
                try:
                    source = await self._decide()
                    self._write_start(source)
                    await self._linger(server)
                except P2pflError as error:  # raised below, outside the nursery, which would put it into a group
                    failure = error
                nursery.cancel_scope.cancel()
        if failure is not None:
            self._write_status(outcome="failed", reason=str(failure))
            raise failure

    async def _decide(self) -> _Source:
        """Ask the others again and again, until this peer knows with which model it begins.

        Raises:
            TransportError: it has none at the charter's deadline for the start.
        """
        began = trio.current_time()
        has_told = False
        while True:
            is_up_to_date = await self._ask_and_fetch()
            waited = trio.current_time() - began
            missing = self._answers.missing(has_own_average=self._fetcher.has_average)
            if is_up_to_date and self._has_waited_enough(waited, missing):
                source = await self._first_source(missing)
                if source is not None:
                    return source
            if waited > self._charter.deadlines.start:
                if self._fetcher.has_average:  # Others reported a later one, but never sent it.
                    return _Source.AVERAGE
                raise self._too_few_answer()
            if missing and not has_told:
                has_told = True
                self._tell_waiting_for(missing)
            await trio.sleep(RETRY)

    async def _ask_and_fetch(self) -> bool:
        """Ask all members once, and fetch a later average if there is a trustworthy one.

        Returns:
            False if enough members report a later average, but none of them has sent it.
        """
        async with trio.open_nursery() as nursery:
            for peer in self._others:
                nursery.start_soon(self._ask, peer)
        is_up_to_date = await self._fetcher.take_named(self._answers)  # an average that enough members report
        if self._fetcher.has_average:  # Only a member of the earlier charter can check a proof.
            await self._fetcher.take_proven(self._answers)
        return is_up_to_date

    async def _ask(self, peer: PeerId) -> None:
        """Ask a member for its last average. A peer that has one itself needs only one answer of each member."""
        if peer not in self._answers.by_peer or not self._fetcher.has_average:
            # A member that does not answer still runs under the earlier charter, or not at all.
            with suppress(RemoteError, TransportError):
                async with stream_to(self._transport, self._others[peer]) as stream:
                    self._answers.by_peer[peer] = await fetch_start(stream)

    def _has_waited_enough(self, seconds: float, missing: Collection[PeerId]) -> bool:
        """Return whether no further answers are expected, or the time for them is over."""
        awaits_agreement = not self._fetcher.has_average and self._answers.may_still_agree()
        expects_answers = bool(missing) or awaits_agreement
        return not expects_answers or seconds > min(PATIENCE, self._charter.deadlines.start)

    async def _first_source(self, missing: Collection[PeerId]) -> _Source | None:
        """Return the first source that this peer has; None if it must wait. Fetches the median, if it comes to that."""
        if self._fetcher.has_average:
            return _Source.AVERAGE
        if await self._fetcher.take_median(self._answers):
            return _Source.MEDIAN
        if missing:  # These members may still bring an average.
            return None
        if start_in(self._home.run_path / CARRIED_FILE).rounds > 0:
            return _Source.OWN_MODEL
        return _Source.INITIAL_MODEL if self._answers.allow_initial_model() else None

    def _too_few_answer(self) -> TransportError:
        answering = ", ".join(sorted(self._others[peer].name for peer in self._answers.with_average()))
        only = f": only {answering}" if answering else ""
        return TransportError(
            f"too few members with the trained model answer{only}; start the peer when "
            "more of them run, or p2pfl fetch if their training has ended; if no other member has the model, "
            "p2pfl charter next passes it on"
        )

    def _tell_waiting_for(self, missing: Collection[PeerId]) -> None:
        names = sorted(self._others[peer].name for peer in missing)
        patience = PATIENCE if self._fetcher.has_average else self._charter.deadlines.start
        who = f"version {self._charter.version}: waits at most {patience:g} s for {', '.join(names)}"
        self._tell(f"{who}, to agree on the model to begin with")
        self._write_status(waiting=tuple(names), waits_until=time.time() + patience)

    def _write_start(self, source: _Source) -> None:
        """Write `START_FILE`. `take_median` has already done so for a median, and the initial model needs no file."""
        run = self._home.run_path
        others_report_average = any(answer.rounds > 0 for answer in self._answers.by_peer.values())
        if source is _Source.AVERAGE:
            write_start(self._charter, run / OFFERED_FILE, run)
        elif source is _Source.OWN_MODEL:
            link(run / CARRIED_FILE, run / START_FILE)
        elif source is _Source.INITIAL_MODEL and others_report_average:
            self._tell("no trained model is named by enough members; this peer begins with the initial model")

    async def _linger(self, server: DraftServer) -> None:
        """Stay until the others have asked too. Else they wait while this peer loads its data, and miss rounds."""
        with trio.move_on_after(LINGER):
            while not self._has_served_all(server):
                await trio.sleep(RETRY)
            await trio.sleep(RETRY)  # so that the last answer can arrive

    def _has_served_all(self, server: DraftServer) -> bool:
        """Return whether all who answered have got this peer's `Start`, and those who are behind also its average."""
        answers = self._answers.by_peer
        behind = {peer for peer, start in answers.items() if start.rounds < self._fetcher.latest.rounds}
        return answers.keys() <= server.know_start and behind <= server.were_sent

    def _write_status(self, **values: object) -> None:
        """Write the status file, as the running peer will."""
        now = time.time()
        progress = Progress(written_at=now, started_at=now, charter=self._charter.hash().hex(), state=State.LINKING)
        text = progress.model_copy(update=values).model_dump_json(indent=1)
        write_quickly(self._home.run_path / STATUS_FILE, text.encode())
