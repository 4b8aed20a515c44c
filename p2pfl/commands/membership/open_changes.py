"""The changes of the charter that wait for signatures, among which `p2pfl sign` and `p2pfl change` choose."""

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from p2pfl.commands.membership.proposing_changes import visit_members
from p2pfl.core.errors import InvalidConfig

if TYPE_CHECKING:
    from p2pfl.node.charter.change_record import Change
    from p2pfl.node.disk.home import Home


def open_changes(home: "Home") -> "list[Change]":
    """Return the open drafts, also those begun a moment ago or while this member's peer did not run."""
    from p2pfl.node.charter.change_watcher import PERIOD
    from p2pfl.node.charter.drafts import Drafts
    from p2pfl.node.disk.port_lock import has_peer

    drafts = Drafts(home)
    if not has_peer(home):
        visit_members(home)
    until = time.monotonic() + 2 * PERIOD
    while not drafts.open() and has_peer(home) and time.monotonic() < until:  # the running peer will have it soon
        time.sleep(PERIOD / 10)
    return drafts.open()


def change_named(changes: "Sequence[Change]", word: str, option: str) -> "Change":
    """Return the one change that `word` means, as a proposer's name or else as the beginning of an id."""
    from p2pfl.commands.text.change import change_line

    meant = [change for change in changes if word in change.proposers]
    meant = meant or [change for change in changes if change.id.startswith(word)]
    if len(meant) != 1:
        listed = " | ".join(map(change_line, changes)) or "none"
        raise InvalidConfig(f"{option} {word}: names no single open change; open: {listed}")
    return meant[0]
