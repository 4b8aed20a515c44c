"""Signs and verifies single entries, and builds a job's charter from them. No check here needs another entry.

Each member contributes a secret salt to the job's beacon. It commits to it in its approval, and reveals it when it
signs.
"""

import base64
from collections.abc import Mapping
from typing import Any

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import BadSignature, InvalidConfig, Malformed, NotAMember, RemoteError
from p2pfl.core.ledger import Approve, Body, Entry, Propose, Sign, encode_body, line_of, read_entry
from p2pfl.crypto.charter.beacon import commitment_to, salt_of
from p2pfl.crypto.charter.signing import CHARTER_DOMAIN
from p2pfl.crypto.keyring import Signer, verify_statement

DOMAIN = "p2pfl/ledger-entry/1"
"""The prefix of what is signed, so that an entry's signature is valid for no other purpose."""
JOB_CHARTER_VERSION = 1
"""A job's charter never changes, so it has only this version."""


def sign_entry(body: Body, signer: Signer) -> Entry:
    """Return a signed entry.

    Raises:
        InvalidConfig: the entry is too large, so that others would refuse it.
    """
    encoded = encode_body(body)
    try:
        return read_entry(line_of(encoded, signer.sign(DOMAIN, encoded)))
    except RemoteError as error:
        raise InvalidConfig(f"{error.reason}; write less, or invite fewer members") from error


def verify_entry(entry: Entry, version: BaseCharter) -> None:
    """Check an entry's signatures against a version of the consortium's charter, and whom a proposal invites.

    Raises:
        RemoteError: the author is no member, a signature is wrong, or the list of invited members is not allowed.
    """
    member = version.member(entry.author)
    content = entry.body.content
    suite = version.security.suite
    if member is None:
        raise NotAMember(f"entry {entry.id[:8]} is by {entry.author}, who is no member of version {version.version}")
    try:
        verify_statement(suite, member, DOMAIN, *entry.signed)
        if isinstance(content, Sign):  # This entry also carries the author's signature of the job's charter.
            signature = base64.b64decode(content.signature, validate=True)
            verify_statement(suite, member, CHARTER_DOMAIN, bytes.fromhex(content.charter), signature)
    except (BadSignature, ValueError) as error:
        raise BadSignature(f"entry {entry.id[:8]} has no valid signature of {entry.author}") from error
    if isinstance(content, Propose):
        invited = set(content.invited)
        if entry.author not in invited or not invited.issubset(version.names()):
            raise Malformed(f"proposal {entry.id[:8]} invites somebody who is no member, or leaves its proposer out")


def charter_name(job: str) -> str:
    """Return the name of a job's charter, which is made from the job's id.

    Each member derives its salt from its key and this name. If the proposer could choose the name, it could reuse that
    of an earlier charter, whose salts have been revealed.
    """
    return f"job-{job[:56]}"  # Shortened, since the length of a name is limited.


def commitment_for(job: str, signer: Signer) -> str:
    """Return a member's commitment to its salt for a job."""
    name = charter_name(job)
    salt = salt_of(signer.identity, name, JOB_CHARTER_VERSION)
    return commitment_to(salt, name, JOB_CHARTER_VERSION, signer.identity.peer_id)


def charter_values(
    version: BaseCharter, job: str, terms: Mapping[str, Any], members: Mapping[str, Approve | None]
) -> dict[str, Any]:
    """Return a job's charter as plain values, without signatures.

    Args:
        version: the consortium's charter. Keys, addresses, suite, relays and forwarding come only from it.
        job: the job's id.
        terms: the proposal's terms.
        members: the approval of each member that takes part, by name. The approvals are None if the job has not
            started yet, and the charter then has no commitments to salts.

    Raises:
        InvalidConfig: the terms have a key that only the consortium may set.
    """
    if reserved := terms.keys() & BaseCharter.model_fields.keys():
        raise InvalidConfig(f"the job's terms set {min(reserved)}, which only the consortium's charter may set")
    member_values = []
    for member in sorted(version.members, key=lambda each: each.name):
        if member.name in members:
            approval = members[member.name]
            commitment = None if approval is None else approval.commitment
            member_values.append(member.model_dump() | {"salt_commitment": commitment})
    from_consortium = version.model_dump(include={"security", "relays", "forwarding"})
    return {**terms, **from_consortium, "name": charter_name(job), "members": member_values}
