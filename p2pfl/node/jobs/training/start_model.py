"""A peer finds the model to begin with under a charter that continues an earlier one.

Ordinarily all members have stopped in the same round, and each begins with its own last average. But some may have
stopped earlier, and new members have no average. So each peer asks the others for their last one. A member *names* an
average: it answers with a `Start`, which has the number of rounds and the file's hash. Members may lie, so the peer
believes an answer only if more members give it than may collude, or with a *proof*: the signatures of the group that
computed the average. The peer begins with the first of these that it has:

- the latest average that is its own, or that it believes. A new member cannot check proofs;
- the median of several members' averages;
- its own last model, or else the initial one; see `Answers.allow_initial_model`.

Three files in the run folder play a part:

    OFFERED_FILE   the latest average that this peer has, which others may fetch
    CARRIED_FILE   this member's own last model under the earlier charter, which never leaves it
    START_FILE     the outcome: the model to begin with. Members also ask for an offered average under this name
"""

import time
from collections.abc import Callable, Collection
from contextlib import suppress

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
from p2pfl.node.disk.start_file import link, start_in, write_start
from p2pfl.node.disk.store import write_quickly
from p2pfl.node.jobs.training.average_fetcher import AverageFetcher, stream_to
from p2pfl.node.jobs.training.start_answers import Answers
from p2pfl.node.monitoring.status_file import STATUS_FILE, Progress

RETRY = 0.5
"""Seconds between two rounds of questions. A guess."""
PATIENCE = 30.0
"""How long to wait for members who do not answer, in seconds, once there is a model to begin with. A guess: the others
change to the new charter at the end of the same round."""
LINGER = 5.0
"""How long to stay for members who have answered and not yet asked, in seconds. A guess: running peers never ask."""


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
        self._transport = transport_under(home, charter, identity)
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
                    await self._decide()
                    self._write_start()
                    await self._linger(server)
                except P2pflError as error:  # raised below, outside the nursery, which would put it into a group
                    failure = error
                nursery.cancel_scope.cancel()
        if failure is not None:
            self._write_status(outcome="failed", reason=str(failure))
            raise failure

    async def _decide(self) -> None:
        """Ask the others again and again, until this peer knows with which model it begins.

        Raises:
            TransportError: it has none at the charter's deadline for the start.
        """
        began = trio.current_time()
        has_told = False
        while True:
            async with trio.open_nursery() as nursery:
                for peer in self._others:
                    nursery.start_soon(self._ask, peer)
            is_up_to_date = await self._fetcher.take_named(self._answers)
            if self._fetcher.has_average:  # only a member of the earlier charter can check a proof
                await self._fetcher.take_proven(self._answers)

            waited = trio.current_time() - began
            missing = self._answers.missing(has_own_average=self._fetcher.has_average)
            may_decide = is_up_to_date and self._has_waited_enough(waited, missing)
            if may_decide and await self._has_model_to_begin_with(missing):
                return
            if waited > self._charter.deadlines.start:
                if self._fetcher.has_average:  # a later one was named and never sent, so this one has to do
                    return
                raise self._too_few_answer()
            if missing and not has_told:
                has_told = True
                self._tell_waiting_for(missing)
            await trio.sleep(RETRY)

    def _has_waited_enough(self, seconds: float, missing: Collection[PeerId]) -> bool:
        """Return whether no further answers are expected, or the time for them is over."""
        awaits_agreement = not self._fetcher.has_average and self._answers.may_still_agree()
        expects_answers = bool(missing) or awaits_agreement
        return not expects_answers or seconds > min(PATIENCE, self._charter.deadlines.start)

    async def _has_model_to_begin_with(self, missing: Collection[PeerId]) -> bool:
        """Return whether there is one, by the rules at the top of this file. Takes the median if that is needed."""
        if self._fetcher.has_average or await self._fetcher.take_median(self._answers):
            return True
        if missing:
            return False
        has_own_trained_model = start_in(self._home.run_path / CARRIED_FILE).rounds > 0
        return has_own_trained_model or self._answers.allow_initial_model()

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

    async def _ask(self, peer: PeerId) -> None:
        """Ask a member for its last average. A peer that has one itself needs only one answer of each member."""
        if peer not in self._answers.by_peer or not self._fetcher.has_average:
            # A member that does not answer still runs under the earlier charter, or not at all.
            with suppress(RemoteError, TransportError):
                async with stream_to(self._transport, self._others[peer]) as stream:
                    self._answers.by_peer[peer] = await fetch_start(stream)

    def _write_start(self) -> None:
        """Write the model to begin with, unless it is there already or is the initial one."""
        carried = self._home.run_path / CARRIED_FILE  # this member's own last model
        start = self._home.run_path / START_FILE
        if self._fetcher.has_average:
            write_start(self._charter, self._home.run_path / OFFERED_FILE, self._home.run_path)
        elif start.exists():  # `take_median` has written it
            return
        elif start_in(carried).rounds > 0:  # no average is left, as when release 0.1 had begun this change
            link(carried, start)
        elif any(answer.rounds > 0 for answer in self._answers.by_peer.values()):
            self._tell("no trained model is named by enough members; this peer begins with the initial model")

    async def _linger(self, server: DraftServer) -> None:
        """Stay until the others have asked too. Else they wait while this peer loads its data, and miss rounds."""
        with trio.move_on_after(LINGER):
            all_are_served = False  # all have asked, and those who are behind have fetched this peer's average
            while not all_are_served:
                answers = self._answers.by_peer
                behind = {peer for peer, start in answers.items() if start.rounds < self._fetcher.latest.rounds}
                all_have_asked = answers.keys() <= server.know_start  # who has got this peer's `Start`
                all_are_served = all_have_asked and behind <= server.were_sent
                await trio.sleep(RETRY)  # also for the last answer to arrive

    def _write_status(self, **values: object) -> None:
        """Write the status file, as the running peer will."""
        now = time.time()
        progress = Progress(written_at=now, started_at=now, charter=self._charter.hash().hex(), state=State.LINKING)
        text = progress.model_copy(update=values).model_dump_json(indent=1)
        write_quickly(self._home.run_path / STATUS_FILE, text.encode())
