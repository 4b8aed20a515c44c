"""Finds members that have moved, in drafts and in later charters. The handshake checks who answers at an address."""

from contextlib import suppress

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.core.text import quoted
from p2pfl.crypto.charter.succession import kept_keys
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.disk.charter_file import load_any_charter
from p2pfl.node.disk.home import Home
from p2pfl.node.network.discovery import MAX_HINTS

LATER_FILE = "later-charter.toml"
"""In a member's folder: a charter that `skips_versions`. Only its addresses are used."""


def skips_versions(charter: BaseCharter, present: BaseCharter, member: str) -> bool:
    """Return whether a member lacks versions between its present charter and another one that has its key."""
    is_later = charter.name == present.name and charter.version > present.version + 1
    has_gap = charter.continues not in (None, present.hash().hex())
    return is_later and has_gap and member in kept_keys(charter, present)


def later_charter(home: Home, present: BaseCharter) -> BaseCharter | None:
    """Return the charter in `LATER_FILE`; None if there is none, or the member has caught up with it."""
    with suppress(InvalidConfig):
        if (later := load_any_charter(home.path / LATER_FILE)).version > present.version:
            return later
    return None


def new_addresses(home: Home, drafts: Drafts) -> dict[PeerId, list[str]]:
    """Return for each present member at most `MAX_HINTS` addresses that the charter in force does not have."""
    # What the operator has taken comes first, so that no member can crowd it out with a draft full of addresses.
    changes = sorted(drafts.open(), key=lambda change: change.store.path != home.path / home.config.next)
    known = {member.peer_id: member.addresses for member in drafts.present.members}
    found: dict[str, list[str]] = {peer: [] for peer in known}
    for charter in filter(None, [later_charter(home, drafts.present), *(change.charter for change in changes)]):
        for member in charter.members:
            if member.peer_id in known:
                found[member.peer_id] += [each for each in member.addresses if each not in known[member.peer_id]]
    return {PeerId(peer): list(dict.fromkeys(addresses))[:MAX_HINTS] for peer, addresses in found.items()}


def unheard_move(home: Home) -> str:
    """Return what to send to whom, if members have not joined a draft with this one's new address; else nothing."""
    drafts = Drafts(home)
    then = drafts.present.member(drafts.name)
    for change in reversed(drafts.open()):
        now = change.charter.member(drafts.name)
        unaware = [name for name in change.charter.awaited() if name in change.record.kept and name != drafts.name]
        if then and now and unaware and then.addresses != now.addresses == tuple(home.config.announce):
            return (
                f"your new address has not reached {', '.join(unaware)}; if the old one is gone, restart your peer, "
                f"and send them {quoted(change.store.path)}: each runs p2pfl charter join FILE --config THEIR-FOLDER, "
                "and then p2pfl sign"
            )
    return ""


def advice_to_find(home: Home) -> str:
    """Return what a member that reaches nobody can do if the others have moved."""
    return (
        "if a member has a new address, ask it for its newest charter.toml, and run p2pfl charter join FILE --config "
        f"{quoted(home.path)}"
    )
