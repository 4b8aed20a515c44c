"""Accepts or refuses the *payloads* that other members send: the chunks of vectors. `inbox.py` calls this.

A payload is offered first, by a header. It is refused before memory is allocated if it is not wanted. Its `Part` says
which part of the peer's state it is for:

    AVERAGE      `catch_up`, which fetches the latest average after this peer has missed rounds
    ANNOUNCED    `median`, which collects the averages of all groups to combine them
    any other    `session`, the sum of the present round

The sender is named by its `place` in the roster.
"""

from p2pfl.core.errors import Malformed, OutOfTurn, TooLarge
from p2pfl.core.ids import Seconds
from p2pfl.core.machine import AcceptBulk, Block, Effect, RefuseBulk
from p2pfl.core.statements import MAX_GROUP
from p2pfl.core.wire import Chunk, Message, Part
from p2pfl.crypto.masking.sum_header import HEADER_BYTES
from p2pfl.gossip.group.state import GroupState


def on_offer(state: GroupState, place: int, message: Message, now: Seconds) -> list[Effect]:
    """Accept or refuse a payload by its header. Raises `RemoteError` if no honest member would offer it."""
    if not isinstance(message, Chunk):
        raise Malformed("announced a kind of payload that groups do not use")
    limit = _longest_payload(state)
    # Memory exhaustion: the length is checked before anything is allocated.
    if message.length > limit:
        raise TooLarge(f"announced {message.length} bytes; no payload has more than {limit}")
    if (refusal := _refusal(state, place, message)) is not None:
        return [RefuseBulk(refusal)]
    if message.part is Part.ANNOUNCED:
        state.median.fetcher.accepted(place, message, now)
    elif message.part is Part.AVERAGE:
        state.catch_up.accepted(place, message, now)
    elif state.session is not None:
        state.session.accepted(place, message, now)
    return [AcceptBulk()]


def _longest_payload(state: GroupState) -> int:
    """Return the bytes of a whole average, with a header for each of its chunks."""
    # An average has 4 bytes for each value. If members sum only their changes to a model, the average is sent
    # together with that model, which makes 6.
    has_changes = state.masks is not None and state.masks.change_clip is not None
    bytes_per_value = 6 if has_changes else 4
    return bytes_per_value * state.plan.parameters + (HEADER_BYTES + 4) * MAX_GROUP


def _refusal(state: GroupState, place: int, chunk: Chunk) -> str | None:
    """Return why an offered payload is refused; None to take it."""
    if chunk.part is Part.AVERAGE:
        return state.catch_up.refusal(place, chunk)
    if chunk.part is Part.ANNOUNCED:
        return state.median.fetcher.refusal(place, chunk)
    if (session := state.running_session(chunk.round)) is not None:
        return session.wants_chunk(place, chunk)
    return f"it is of round {chunk.round}, but this peer is in round {state.round}"


def on_payload(state: GroupState, place: int, message: Message, payload: Block, now: Seconds) -> list[Effect]:
    """Pass on a payload that was accepted, and has now arrived."""
    if not isinstance(message, Chunk):
        raise OutOfTurn("a payload was received that was never accepted")
    if message.part not in (Part.AVERAGE, Part.ANNOUNCED):
        # Also if the session wants it no more: it has to know that the transfer is over.
        session = state.running_session(message.round)
        return [] if session is None else session.received(place, message, payload)
    if _refusal(state, place, message) is not None:
        return []
    if message.part is Part.ANNOUNCED:
        return state.median.fetcher.received(place, message, payload, now)
    return state.catch_up.received(place, payload)
