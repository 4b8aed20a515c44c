"""Withdraws or refuses a *change*: a draft of the next version of a charter that is in force.

The *charter* is the agreement that all members have signed. A `Home` is this member's folder with its settings and key.

A member's *peer* is its long-running process. While that runs, it does all the talking, and commands only change files.
Functions import what they need themselves, so that the command line starts quickly.
"""

import time
from collections.abc import Collection
from typing import TYPE_CHECKING, Literal

from p2pfl.commands.common import say
from p2pfl.core.errors import InvalidConfig

if TYPE_CHECKING:
    from p2pfl.node.charter.change_record import Change
    from p2pfl.node.disk.home import Home


def close_change(
    home: "Home", change: "Change", verb: Literal["withdraw", "refuse"], reason: str = "", wait: float = 0.0
) -> None:
    """Withdraw or refuse a draft, and tell the other members; try for `wait` seconds to reach them."""
    from p2pfl.node.charter.drafts import SHORT_ID, Drafts
    from p2pfl.node.disk.home import change_settings, open_home
    from p2pfl.node.disk.port_lock import has_peer

    drafts = Drafts(home)
    name = home.config.name
    short_id = change.id[:SHORT_ID]
    if change.state == "in force":
        raise InvalidConfig(f"{short_id}: all its members have signed it; to undo it, propose another change")
    if verb == "withdraw" and change.proposers and name not in change.proposers:
        raise InvalidConfig(f"{short_id}: was proposed by {', '.join(change.proposers)}; you can refuse it")
    # Only a proposer can sign a withdrawal. A draft of release 0.1 names none, so whoever withdraws it signs a refusal.
    signed_verb = verb if name in change.proposers else "refuse"
    drafts.say(change, home.identity(), signed_verb, reason)  # signs and stores this answer
    home = open_home(home.path / home.file)  # reads the settings again
    is_noted_as_next_charter = home.path / home.config.next == change.store.path
    if is_noted_as_next_charter:
        change_settings(home, {"next": None})
    say(f"{short_id}: version {change.charter.version} is {'withdrawn' if verb == 'withdraw' else 'refused'}")
    if name in change.signed:
        say("your signature of it stays valid: it comes into force if all others sign it in spite of this")
    if name not in change.members and name not in change.proposers:
        say(f"it needs no signature of {name}: it ends this membership if more than half of all members sign it")
    if has_peer(home):
        say("the running peer tells the others")
    else:
        _visit_until_reached(home, {*drafts.present.names()} - {name}, wait)


def _visit_until_reached(home: "Home", names: Collection[str], wait: float) -> None:
    """Exchange drafts with these members. Try at least once, and again for `wait` seconds."""
    from p2pfl.node.charter.draft_exchange import RETRY

    until = time.monotonic() + wait
    unreached = set(names)
    while True:
        unreached -= {*visit_members(home)}
        if not unreached or time.monotonic() >= until:
            break
        time.sleep(RETRY)
    if unreached:
        say(f"not reached: {', '.join(sorted(unreached))}; they learn it when your peer runs, or from those who know")


def visit_members(home: "Home") -> list[str]:
    """Exchange drafts with the other members that are online; return their names."""
    import trio

    from p2pfl.node.charter import draft_exchange as exchange

    with exchange.unwrapped():
        reached: list[str] = trio.run(exchange.visit_members, home, home.identity(), say)
    return reached
