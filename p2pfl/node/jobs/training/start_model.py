"""A peer finds the model to begin with under a charter that continues an earlier one.

Ordinarily all members have stopped in the same round, and each begins with its own last average. But some may have
stopped earlier, and new members have no average. So each peer asks the others for their last one. A member *names* an
average: it answers with a `Start`, which has the number of rounds and the file's hash. Members may lie, so the peer
believes an answer only if more members give it than may collude, or with a *proof*: the signatures of the group that
computed the average. The peer begins with the first of these that it has:

- the latest average that is its own, or that it believes. A new member cannot check proofs;
- the median of several members' averages;
- its own last model, or else the initial one; see `_Handover._may_begin_without_average`.

Three files in the run folder play a part:

    OFFERED_FILE   the latest average that this peer has, which others may fetch
    CARRIED_FILE   this member's own last model under the earlier charter, which never leaves it
    START_FILE     the outcome: the model to begin with. Members also ask for an offered average under this name
"""

import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio

from p2pfl.core.charter import Charter, Member
from p2pfl.core.errors import InvalidConfig, P2pflError, RemoteError, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.core.trace import State
from p2pfl.crypto.identity import Identity
from p2pfl.node.charter.averages import Averages, needed_for_median
from p2pfl.node.charter.draft_exchange import DIAL_SECONDS, ignore_lane, ignore_refusal, transport_under, unwrapped
from p2pfl.node.charter.protocol import PROTOCOL, DraftServer, fetch_file, fetch_start
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import CARRIED_FILE, OFFERED_FILE, PROOF_FILE, START_FILE
from p2pfl.node.disk.run_owner import owner_of
from p2pfl.node.disk.start_file import Start, link, start_in, write_over, write_start
from p2pfl.node.disk.store import write_quickly
from p2pfl.node.disk.versions import earlier_runs, home_of_run
from p2pfl.node.monitoring.status_file import STATUS_FILE, Progress
from p2pfl.node.network.transport import DuplexStream, PeerTransport

RETRY = 0.5
"""Seconds between two rounds of questions. A guess."""
PATIENCE = 30.0
"""How long to wait for members who do not answer, in seconds, once there is a model to begin with. A guess: the others
change to the new charter at the end of the same round."""
LINGER = 5.0
"""How long to stay for members who have answered and not yet asked, in seconds. A guess: running peers never ask."""
PROOF_BYTES = 1 << 20
"""The bytes that a received file may have beyond its tensors, for signatures and metadata."""
NO_AVERAGE = Start()
"""What a member names that has no average. It sorts before all averages."""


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


def named_by_enough(charter: Charter, own: Start, others: Mapping[PeerId, Start]) -> Start:
    """Return the latest average that so many members name that an honest one is among them; `NO_AVERAGE` for none.

    Where only two members train, the other one has half of every average anyway, so its word is enough for a member
    without one.
    """
    votes = Counter([own, *others.values()])
    one_is_enough = len(charter.members) == 2 and own == NO_AVERAGE
    colluders = 0 if one_is_enough else max(1, charter.averaging.colluders)
    return max([NO_AVERAGE, *(start for start, count in votes.items() if count > colluders)])


@asynccontextmanager
async def stream_to(transport: PeerTransport, member: Member) -> AsyncIterator[DuplexStream]:
    """Connect to a member, and give a stream for questions about drafts and averages."""
    await transport.connect(PeerId(member.peer_id), member.addresses, DIAL_SECONDS)
    stream = await transport.open_stream(PeerId(member.peer_id), PROTOCOL)
    try:
        yield stream
    finally:
        await stream.reset()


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
        self._awaited = {peer for peer, member in self._others.items() if not veterans or member.name in veterans}
        self._absent = {peer for peer, member in self._others.items() if member.name in absent}
        self._transport = transport_under(home, charter, identity)
        self._offered = home.run_path / OFFERED_FILE
        self._initial = home.charter_path.parent / charter.model.file
        self._latest = start_in(self._offered)
        """The latest average that this peer has. It is in the file `_offered`, from which others can fetch it."""
        self._answers: dict[PeerId, Start] = {}
        """The average that each member has named, as far as it has answered."""
        self._asked_for_proof: set[PeerId] = set()

    @property
    def _has_average(self) -> bool:
        return self._latest != NO_AVERAGE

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
            is_up_to_date = await self._take_named()
            if self._has_average:  # only a member of the earlier charter can check a proof
                await self._take_proven()

            waited = trio.current_time() - began
            missing = self._missing()
            if is_up_to_date and self._has_waited_enough(waited) and await self._has_model_to_begin_with(missing):
                return
            if waited > self._charter.deadlines.start:
                if self._has_average:  # a later one was named and never sent, so this one has to do
                    return
                raise self._too_few_answer()
            if missing and not has_told:
                has_told = True
                self._tell_waiting_for(missing)
            await trio.sleep(RETRY)

    def _has_waited_enough(self, seconds: float) -> bool:
        """Return whether no further answers are expected, or the time for them is over."""
        expects_answers = bool(self._missing()) or self._others_may_still_agree()
        return not expects_answers or seconds > min(PATIENCE, self._charter.deadlines.start)

    async def _has_model_to_begin_with(self, missing: Collection[PeerId]) -> bool:
        """Return whether there is one, by the rules at the top of this file. Takes the median if that is needed."""
        if self._has_average or await self._take_median():
            return True
        return not missing and self._may_begin_without_average()

    def _missing(self) -> set[PeerId]:
        """Return the members whose answer is awaited. A peer with an average does not wait for absent ones."""
        silent = self._awaited - self._answers.keys()
        return silent - self._absent if self._has_average else silent

    def _others_may_still_agree(self) -> bool:
        """Return whether a peer without an average should wait until the others name the same one.

        Members that stopped in different rounds will agree once they have checked the proof of the latest average.
        But if members average with their neighbors on a graph, and not in groups, their averages always differ.
        """
        if self._has_average or self._charter.averaging.topology != "groups":
            return False
        return len(set(self._answers_with_average().values())) > 1

    def _too_few_answer(self) -> TransportError:
        answering = ", ".join(sorted(self._others[peer].name for peer in self._answers_with_average()))
        only = f": only {answering}" if answering else ""
        return TransportError(
            f"too few members with the trained model answer{only}; start the peer when "
            "more of them run, or p2pfl fetch if their training has ended; if no other member has the model, "
            "p2pfl charter next passes it on"
        )

    def _tell_waiting_for(self, missing: Collection[PeerId]) -> None:
        names = sorted(self._others[peer].name for peer in missing)
        patience = PATIENCE if self._has_average else self._charter.deadlines.start
        who = f"version {self._charter.version}: waits at most {patience:g} s for {', '.join(names)}"
        self._tell(f"{who}, to agree on the model to begin with")
        self._write_status(waiting=tuple(names), waits_until=time.time() + patience)

    async def _ask(self, peer: PeerId) -> None:
        """Ask a member for its last average. A peer that has one itself needs only one answer of each member."""
        if peer not in self._answers or not self._has_average:
            # A member that does not answer still runs under the earlier charter, or not at all.
            with suppress(RemoteError, TransportError):
                async with stream_to(self._transport, self._others[peer]) as stream:
                    self._answers[peer] = await fetch_start(stream)

    async def _take_named(self) -> bool:
        """Fetch a later average that enough members name, if any; return whether this peer is up to date now."""
        agreed = named_by_enough(self._charter, self._latest, self._answers)
        if agreed.rounds <= self._latest.rounds:
            return True
        largest = self._initial.stat().st_size + PROOF_BYTES
        for peer in [peer for peer, start in self._answers.items() if start == agreed]:
            try:
                async with stream_to(self._transport, self._others[peer]) as stream:
                    await fetch_file(stream, START_FILE, self._offered, agreed.sha256, largest)
            except (RemoteError, TransportError, InvalidConfig):
                # Ask this member anew. It may be starting its peer, or have a later average by now.
                del self._answers[peer]
            else:
                self._latest = agreed
                return True
        return False

    def _answers_with_average(self) -> dict[PeerId, Start]:
        """Return the answers of the members that have an average."""
        return {peer: start for peer, start in self._answers.items() if start != NO_AVERAGE}

    def _may_begin_without_average(self) -> bool:
        """Return whether this peer may begin with its own last model, or with the initial one.

        Its own trained model is always good enough. The initial model is not, if others have trained ones: it would
        spoil the first sum. And for a table, this peer alone would add its column statistics to that sum, which would
        reveal them. So a peer without a model waits while others offer one, unless these offers could all be lies.
        """
        has_own_trained_model = start_in(self._home.run_path / CARRIED_FILE).rounds > 0
        if has_own_trained_model:
            return True
        offers = self._answers_with_average()
        colluders = max(1, self._charter.averaging.colluders)
        could_all_be_lies = len(offers) <= colluders
        if self._charter.averaging.topology != "groups":
            # On a graph only neighbors offer a model, so waiting brings no more; and no statistics are summed there.
            return could_all_be_lies
        members_without_average = len(self._answers) - len(offers)
        an_honest_member_has_none = members_without_average > colluders
        return not offers or (could_all_be_lies and an_honest_member_has_none)

    async def _take_median(self) -> bool:
        """Begin with the median of the members' averages, where no two are equal; return False if too few send one."""
        needed = needed_for_median(self._charter)
        largest = self._initial.stat().st_size + PROOF_BYTES
        if len(self._answers_with_average()) < needed:
            return False
        with tempfile.TemporaryDirectory(prefix=".received-", dir=self._home.run_path) as folder:
            rounds_of_file: dict[Path, int] = {}
            for peer, start in self._answers_with_average().items():
                with suppress(RemoteError, TransportError, InvalidConfig):  # others may have one
                    path = Path(folder, peer)
                    async with stream_to(self._transport, self._others[peer]) as stream:
                        await fetch_file(stream, START_FILE, path, start.sha256, largest)
                    # Rewriting the file in the form of the initial model fails if its tensors do not fit that model.
                    write_over(model=self._initial, average=path, target=path, metadata={})
                    rounds_of_file[path] = start.rounds
                if len(rounds_of_file) == needed:
                    await self._begin_with_median(rounds_of_file, Path(folder, "median"))
                    return True
        return False

    async def _begin_with_median(self, rounds_of_file: Mapping[Path, int], median: Path) -> None:
        """Write the median of the received averages to the file `median`, and make it the model to begin with."""
        from p2pfl.node.jobs.training.last_average import write_median  # noqa: PLC0415 - loads torch

        await trio.to_thread.run_sync(write_median, self._initial, list(rounds_of_file), median)
        metadata = {"rounds": str(min(rounds_of_file.values()))}
        write_over(model=self._initial, average=median, target=median, metadata=metadata)
        write_start(self._charter, median, self._home.run_path)
        self._tell(f"no two members have the same average; this peer begins with the median of {len(rounds_of_file)}")

    async def _take_proven(self) -> None:
        """Take a later average with its proof. Each member gets one try, so a false claim costs seconds."""
        latest_first = sorted(self._answers.items(), key=lambda answer: answer[1], reverse=True)
        for peer, start in latest_first:
            if start.rounds > self._latest.rounds and peer not in self._asked_for_proof:
                self._asked_for_proof.add(peer)
                await self._fetch_proof(peer)

    async def _fetch_proof(self, peer: PeerId) -> None:
        """Fetch a member's proof, which contains its average, and take that average if the proof is valid."""
        proof = self._offered.with_name("received.proof")
        try:
            with trio.fail_after(self._charter.deadlines.start):
                async with stream_to(self._transport, self._others[peer]) as stream:
                    # A generous limit: as it was summed, the average can take more bytes than the model's file.
                    largest = 2 * max(self._initial.stat().st_size, 16 * self._charter.model.parameters)
                    await fetch_file(stream, PROOF_FILE, proof, None, largest + PROOF_BYTES)
            await trio.to_thread.run_sync(self._take_if_proven, proof)
        except (P2pflError, trio.TooSlowError):
            name = self._others[peer].name
            self._tell(f"{name} names a later average without a valid proof; this peer does not take it")
        finally:
            proof.unlink(missing_ok=True)

    def _take_if_proven(self, proof: Path) -> None:
        """Check a proof under the earlier charter, and take its average if that is later than this peer's."""
        from p2pfl.node.jobs.training.last_average import write_proven  # noqa: PLC0415 - loads torch
        from p2pfl.node.jobs.training.setup import Peer  # noqa: PLC0415

        runs = [run for run in earlier_runs(self._home) if owner_of(run) == self._charter.continues]
        earlier_home = home_of_run(self._home, runs[0]) if runs else None
        if earlier_home is None:
            raise InvalidConfig("this member has not run under the earlier charter")
        # This overwrites the file `proof` with the average that it proves.
        rounds = write_proven(Peer.prepare(earlier_home, trains=False), proof.read_bytes(), proof)
        if rounds > self._latest.rounds:
            write_over(model=self._initial, average=proof, target=self._offered, metadata={"rounds": str(rounds)})
            self._latest = start_in(self._offered)

    def _write_start(self) -> None:
        """Write the model to begin with, unless it is there already or is the initial one."""
        carried = self._home.run_path / CARRIED_FILE  # this member's own last model
        start = self._home.run_path / START_FILE
        if self._has_average:
            write_start(self._charter, self._offered, self._home.run_path)
        elif start.exists():  # `_take_median` has written it
            return
        elif start_in(carried).rounds > 0:  # no average is left, as when release 0.1 had begun this change
            link(carried, start)
        elif any(answer.rounds > 0 for answer in self._answers.values()):
            self._tell("no trained model is named by enough members; this peer begins with the initial model")

    async def _linger(self, server: DraftServer) -> None:
        """Stay until the others have asked too. Else they wait while this peer loads its data, and miss rounds."""
        with trio.move_on_after(LINGER):
            all_are_served = False  # all have asked, and those who are behind have fetched this peer's average
            while not all_are_served:
                behind = {peer for peer, start in self._answers.items() if start.rounds < self._latest.rounds}
                all_have_asked = self._answers.keys() <= server.know_start  # who has got this peer's `Start`
                all_are_served = all_have_asked and behind <= server.were_sent
                await trio.sleep(RETRY)  # also for the last answer to arrive

    def _write_status(self, **values: object) -> None:
        """Write the status file, as the running peer will."""
        now = time.time()
        progress = Progress(written_at=now, started_at=now, charter=self._charter.hash().hex(), state=State.LINKING)
        text = progress.model_copy(update=values).model_dump_json(indent=1)
        write_quickly(self._home.run_path / STATUS_FILE, text.encode())
