"""Copies of a draft put together: members joined and signed them separately, in any order."""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass

from p2pfl.core.canonical import canonical
from p2pfl.core.charter import BaseCharter, Member
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.core.terms import LARGE
from p2pfl.crypto.charter.diff import compare
from p2pfl.crypto.charter.signatures import has_revealed, member_faults


@dataclass(frozen=True)
class Merged:
    """Copies of a draft put together.

    Attributes:
        charter: the result.
        changed: members whose entries differed. The entry of the later copy counts.
        void: members who signed before others joined, and must sign again.
    """

    charter: BaseCharter
    changed: tuple[str, ...]
    void: tuple[str, ...]


def merge_charters(copies: dict[str, BaseCharter], owner: str = "") -> Merged:
    """Put copies of a draft together: the members, signatures and salts of all of them.

    Args:
        copies: the copies by what errors call them, such as their paths. At least one.
        owner: the peer id of the member who sent the last copy. Of the members who have joined the first copy, it may
            change only its own entry. Empty if the copies have equal rights.

    Raises:
        InvalidConfig: the copies have other settings; two members have one name; or a member joined after another had
            revealed its salt, which could let it choose the groups.
    """
    (first, base), *others = copies.items()
    members: dict[str, Member] = {member.peer_id: member for member in base.members}
    changed = set[str]()
    for name, copy in others:
        _verify_same_terms(first, base, name, copy)
        for member in copy.members:
            known = members.get(member.peer_id)
            if known is not None and known != member:
                if member.salt_commitment is None or (owner not in ("", member.peer_id) and known.salt_commitment):
                    continue  # an entry from before that member joined; or somebody else's word about it
                if known.salt_commitment:
                    changed.add(member.name)
            members[member.peer_id] = member
    _verify_names(copies, members)
    largest = max(copies.values(), key=lambda copy: copy.size)
    values = largest.model_dump() | {"signatures": {}, "salts": {}}
    ordered = sorted(members.values(), key=lambda member: member.name)
    merged = validate(type(base), values | {"members": [member.model_dump() for member in ordered]}, "merged")
    merged = merged.grown(largest.size)
    signatures, salts = dict[str, str](), dict[str, str]()
    signed = set[str]()
    for name, copy in copies.items():
        _verify_salts(name, copy, merged)
        salts |= {each.name: copy.salts[each.name] for each in copy.members if has_revealed(copy, each)}
        signed |= copy.signatures.keys()
        valid = set(copy.signatures) - set(member_faults(copy)) if copy.hash() == merged.hash() else set()
        # SM2 signatures differ each time. With the smallest, everybody ends up with the same copy.
        signatures |= {each: min(copy.signatures[each], signatures.get(each, "~")) for each in valid}
    update = {"signatures": dict(sorted(signatures.items())), "salts": dict(sorted(salts.items()))}
    merged = merged.model_copy(update=update)
    return Merged(merged, tuple(sorted(changed)), tuple(sorted(signed - signatures.keys())))


def state_of(charter: BaseCharter) -> bytes:
    """Return a hash of everything in a copy: terms, members, signatures and salts."""
    return hashlib.sha256(canonical([charter.hash(), charter.signatures, charter.salts])).digest()


def _verify_same_terms(first: str, base: BaseCharter, name: str, copy: BaseCharter) -> None:
    has_grown = min(base.size, copy.size) < LARGE <= max(base.size, copy.size)  # see `Charter.grown`
    free = ("members.", "averaging.combine_groups") if has_grown else ("members.",)
    differing = next((each for each in compare(base, copy).terms if not each.key.startswith(free)), None)
    if differing is not None:
        raise InvalidConfig(
            f"{first} and {name} have different settings: {differing.key}; agree on one of them, which "
            "`p2pfl charter diff` helps with, and have the others join a copy of that one"
        )


def _verify_names(copies: dict[str, BaseCharter], members: dict[str, Member]) -> None:
    for member in members.values():
        if any(other.name == member.name and other is not member for other in members.values()):
            where = [name for name, copy in copies.items() if copy.member(member.name) is not None]
            raise InvalidConfig(
                f"{member.name} has different keys in {' and '.join(where)}; leave out the copy with its old key, or "
                "have one of two members choose another name"
            )


def _verify_salts(name: str, copy: BaseCharter, merged: BaseCharter) -> None:
    """Check that nobody joined who could know the salt that a member revealed in this copy; see the beacon."""
    revealed = [member.name for member in copy.members if has_revealed(copy, member)]
    late = list(_committed_later(copy, merged))
    if revealed and late:
        raise InvalidConfig(
            f"{revealed[0]} signed {name} before {late[0]} had joined; write version = {merged.version + 1} into the "
            "draft, and all join again. Sign only when everybody is in the charter"
        )


def _committed_later(copy: BaseCharter, merged: BaseCharter) -> Iterator[str]:
    known = {member.peer_id: member.salt_commitment for member in copy.members}
    return (member.name for member in merged.members if known.get(member.peer_id, "") != member.salt_commitment)
