"""Synchronizes the drafts of the next charter among the members.

The visitor lists the other's drafts, fetches and merges those whose digest differs, and sends back those that still
differ. Guests speak `protocol.py`, which has no draft ids; `SingleDraft` picks one for them.
"""

import hashlib
from collections.abc import Callable
from contextlib import suppress

import trio

from p2pfl.core.canonical import canonical
from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig, RemoteError, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.crypto.charter.guest_keys import guest_ids
from p2pfl.crypto.charter.merging import state_of
from p2pfl.crypto.charter.succession import has_majority
from p2pfl.node.charter.change_record import Change
from p2pfl.node.charter.draft_server import BURST, OFFER_COST, RATE, next_question
from p2pfl.node.charter.draft_store import DraftStore
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.charter.messages import MAX_CHANGES, ChangeCopy, ChangeList, ChangeRequest, ChangesRequest, OfferReply
from p2pfl.node.charter.protocol import NOTHING, QUESTION_SECONDS, ask, send
from p2pfl.node.disk.charter_file import parse_any_charter, render_charter
from p2pfl.node.network.budget import Allowance
from p2pfl.node.network.transport import DuplexStream, PeerTransport

CHANGES = "/p2pfl/changes/1"
_NO_SUCH_DRAFT = ChangeCopy(text="", kept=(), stances=())
_NO_OBJECTION = OfferReply(reason="")


class ChangeExchange:
    """Passes this member's drafts on, and takes those of the others.

    Args:
        drafts: returns this member's drafts. They have the `present` charter, and this member's `name`.
        tell: shows the operator a line. It is called when a member sends a draft that does not fit.

    Attributes:
        states: for each member, which drafts it had after the last visit. Each is given by `state_of`, a hash of the
            draft's terms and signatures.
        single_draft: the same drafts, as guests see them.
    """

    def __init__(self, drafts: Callable[[], Drafts], tell: Callable[[str], None]) -> None:
        self._drafts = drafts
        self._tell = tell
        self._allowances: dict[PeerId, Allowance] = {}
        """For each member, a limit on the rate of its questions."""
        self.single_draft = SingleDraft(drafts)
        self.states: dict[PeerId, set[bytes]] = {}

    async def serve(self, stream: DuplexStream) -> None:
        """Answer a member's questions on one stream of `CHANGES`, until it ends."""
        if stream.peer not in self._drafts().present.roster():
            return
        allowance = self._allowances.setdefault(stream.peer, Allowance(RATE, BURST))
        while question := await next_question(stream, allowance, ChangesRequest, ChangeRequest, ChangeCopy):
            match question:
                case ChangesRequest():
                    digests = tuple(
                        (draft_id, _digest(change)) for draft_id, change in self._drafts_to_pass_on().items()
                    )
                    await send(stream, ChangeList(digests))
                case ChangeRequest(draft_id):
                    change = self._drafts_to_pass_on().get(draft_id)
                    await send(stream, _NO_SUCH_DRAFT if change is None else _copy(change))
                case ChangeCopy():
                    await allowance.spend(OFFER_COST)
                    await self._take_copy(question, stream.peer)
                    await send(stream, _NO_OBJECTION)

    async def visit(self, transport: PeerTransport, peer: PeerId) -> None:
        """Bring the drafts of a connected member and ours to the same state, as far as it answers in time."""
        # A failed visit is simply repeated later. The time limit keeps a slow member from delaying the other visits.
        with suppress(RemoteError, TransportError), trio.move_on_after(QUESTION_SECONDS):
            stream = await transport.open_stream(peer, CHANGES)
            try:
                await self._exchange_all(stream)
            except InvalidConfig as error:
                self._report_refusal(peer, error)
            finally:
                await stream.reset()

    async def _exchange_all(self, stream: DuplexStream) -> None:
        """Fetch the member's drafts that differ from ours, and then send ours that differ from its own."""
        theirs = dict((await ask(stream, ChangesRequest(), ChangeList)).changes)
        ours = {bytes.fromhex(change.id): _digest(change) for change in self._drafts().all()}
        for draft_id, digest in theirs.items():
            if ours.get(draft_id) != digest:
                copy = await ask(stream, ChangeRequest(draft_id), ChangeCopy)
                if copy.text:  # It is empty in `_NO_SUCH_DRAFT`.
                    await self._take_copy(copy, stream.peer)
        passed_on = self._drafts_to_pass_on()
        for draft_id, change in passed_on.items():
            if theirs.get(draft_id) != _digest(change):
                await ask(stream, _copy(change), OfferReply)
        self.states[stream.peer] = {state_of(change.charter) for change in passed_on.values()}

    async def _take_copy(self, copy: ChangeCopy, sender: PeerId) -> None:
        """Merge a member's copy of a draft into ours, or report why it does not fit."""
        try:
            theirs = parse_any_charter(copy.text, "its copy")
            await trio.to_thread.run_sync(self._drafts().take, theirs, sender, copy.kept, copy.stances)
        except InvalidConfig as error:  # must not keep the other drafts from being passed on
            self._report_refusal(sender, error)

    def _report_refusal(self, sender: PeerId, error: InvalidConfig) -> None:
        name = next((member.name for member in self._drafts().present.members if member.peer_id == sender), sender)
        self._tell(f"next charter of {name}: {error}")

    def _drafts_to_pass_on(self) -> dict[bytes, Change]:
        """Return the drafts that others may fetch, by id. Withdrawn and refused ones too, so that all learn of that."""
        drafts = self._drafts()
        present_hash = drafts.present.hash().hex()
        successors = [change for change in drafts.all() if change.charter.continues == present_hash]
        changes = [change for change in successors if change.state != "replaced"]
        # The list is limited, and a member could fill it with closed drafts. So these are the first to be left out.
        closed = [change for change in changes if change.state not in ("open", "in force")]
        active = [change for change in changes if change.state in ("open", "in force")]
        listed = [*closed, *active][-MAX_CHANGES:]
        return {bytes.fromhex(change.id): change for change in listed}


def _digest(change: Change) -> bytes:
    """Return a hash of a draft's terms, signatures and stances. Copies with the same hash need no exchange."""
    stances = [[response.member, response.verb] for response in change.record.stances]
    return hashlib.sha256(canonical([state_of(change.charter), stances])).digest()


def _copy(change: Change) -> ChangeCopy:
    """Return a draft as a message: its text, the present members who stay in it (`kept`), and its stances."""
    return ChangeCopy(render_charter(change.charter), change.record.kept, change.record.stances)


class SingleDraft:
    """Shows each guest one of this member's drafts.

    Args:
        drafts: returns this member's drafts. They have the `present` charter, and this member's `name`.
    """

    def __init__(self, drafts: Callable[[], Drafts]) -> None:
        self._drafts = drafts

    def guests(self) -> set[PeerId]:
        """Return who may connect without being a member: to join an open draft, and for nothing else."""
        drafts = self._drafts()
        invited = {peer for change in drafts.open() for peer in _admitted_peers(change)}
        return invited - set(drafts.present.roster())

    def store_for(self, peer: PeerId, known: bytes = NOTHING) -> DraftStore | None:
        """Return the files of the draft that a guest most likely means; None if there is none.

        Args:
            peer: who asks.
            known: the hash (`state_of`) of the copy that this peer has; `NOTHING` if it has none.
        """
        drafts = self._drafts()
        binding = [change for change in drafts.all() if _is_binding(change, drafts)]
        changes = [change for change in (*drafts.open(), *binding) if peer in _admitted_peers(change)]

        def preference(change: Change) -> tuple[bool, bool, int]:
            """Prefer the draft that equals the peer's copy, then one signed here, then the newest."""
            is_same = state_of(change.charter) == known
            return is_same, drafts.name in change.signed, change.record.arrived

        best = max(changes, key=preference, default=None)
        return None if best is None else best.store

    def take(self, theirs: BaseCharter, sender: PeerId) -> BaseCharter:
        """Add the copy of a guest to its draft, and return the result.

        Raises:
            InvalidConfig: the copy does not fit the draft.
        """
        store = self.store_for(sender)
        if store is None:
            raise InvalidConfig("the change to which you were invited is withdrawn or refused")
        return store.take(theirs, sender)


def _is_binding(change: Change, drafts: Drafts) -> bool:
    """Return whether a draft is fully signed, and either by this member, or with most present members in it.

    A guest takes any fully signed draft for the charter. So it must not get one that a minority has made.
    """
    if change.state != "in force":
        return False
    return drafts.name in change.signed or has_majority(change.charter, drafts.present)


def _admitted_peers(change: Change) -> set[PeerId]:
    """Return who may connect for a draft: its members, and whoever has its invitation."""
    invitation = change.store.invitation
    guests = () if invitation is None else guest_ids(invitation.secret)
    return {*change.charter.roster(), *guests}
