"""Which draft may follow the charter in force, and members' responses to such a draft.

A draft has no field for its proposer, and peers of release 0.1 refuse unknown fields. So a `DraftResponse` is signed
separately, and passed on beside the draft.
"""

import hashlib
from collections.abc import Collection
from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from p2pfl.core.canonical import canonical
from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import BadSignature
from p2pfl.core.ids import PeerId
from p2pfl.crypto.identity import Identity, verify_signature

MAX_SKIPPED = 1000
"""By how much a draft's version may exceed the present one."""
LONGEST_REASON = 200
Verb = Literal["propose", "withdraw", "refuse"]
_RESPONSE_DOMAIN = "p2pfl/stance/1"


class DraftResponse(NamedTuple):
    """A member of the present charter has proposed, withdrawn or refused a draft. Signed with its Ed25519 key."""

    member: Annotated[str, Field(max_length=63)]
    verb: Verb
    reason: Annotated[str, Field(max_length=LONGEST_REASON)]
    signature: Annotated[str, Field(pattern="^[0-9a-f]{128}$")]


def continues(draft: BaseCharter, present: BaseCharter) -> bool:
    """Return whether a draft is a later version of a charter, with the same name, task and model (if it has any)."""
    return (
        draft.continues == present.hash().hex()
        and all(getattr(draft, key, None) == getattr(present, key, None) for key in ("name", "task", "model"))
        and present.version < draft.version <= present.version + MAX_SKIPPED
    )


def kept_keys(draft: BaseCharter, present: BaseCharter) -> tuple[str, ...]:
    """Return the members of the present charter who are in a draft with the same name and key."""
    keys = {(member.name, member.peer_id) for member in draft.members}
    return tuple(sorted(member.name for member in present.members if (member.name, member.peer_id) in keys))


def has_majority(draft: BaseCharter, present: BaseCharter) -> bool:
    """Return whether more than half of the present members' keys are in a draft."""
    return 2 * len(kept_keys(draft, present)) > len(present.members)


def draft_id(draft: BaseCharter, kept: Collection[str]) -> bytes:
    """Return the 32 bytes that name a draft while members join and sign it.

    Args:
        draft: any copy of it.
        kept: its `kept_keys` when it was proposed. They are hashed in place of the members, whose entries change as
            they join. Without them, a member could block a draft with a copy that has the same id but other keys.
    """
    return hashlib.sha256(canonical(["p2pfl/draft/1", draft.terms() | {"members": sorted(kept)}])).digest()


def sign_response(identity: Identity, member: str, draft: bytes, verb: Verb, reason: str = "") -> DraftResponse:
    """Sign what a member says about the draft with this id."""
    return DraftResponse(member, verb, reason, identity.sign(_RESPONSE_DOMAIN, canonical([draft, verb, reason])).hex())


def is_signed(response: DraftResponse, draft: bytes, present: BaseCharter) -> bool:
    """Return whether a member of the present charter has signed this about the draft with this id."""
    member = present.member(response.member)
    if member is None:
        return False
    message = canonical([draft, response.verb, response.reason])
    try:
        verify_signature(PeerId(member.peer_id), _RESPONSE_DOMAIN, message, bytes.fromhex(response.signature))
    except BadSignature:
        return False
    return True
