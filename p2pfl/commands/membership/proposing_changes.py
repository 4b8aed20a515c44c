"""Proposes, withdraws or refuses a *change*: a draft of the next version of a charter that is in force.

The *charter* is the agreement that all members have signed. A `Home` is this member's folder with its settings and key,
and a `DraftStore` is its copy of a draft. `agreeing.py` has the steps after a proposal: joining and signing.

A member's *peer* is its long-running process. While that runs, it does all the talking, and commands only change files.
Functions import what they need themselves, so that the command line starts quickly.
"""

import time
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Literal

from p2pfl.commands.common import say
from p2pfl.core.errors import InvalidConfig

if TYPE_CHECKING:
    from p2pfl.node.charter.change_record import Change
    from p2pfl.node.charter.draft_store import DraftStore
    from p2pfl.node.disk.home import Home


def propose(
    home: "Home",
    changes: Sequence[str],
    rounds: int | None = None,
    invite: Collection[str] = (),
    without: Collection[str] = (),
) -> "DraftStore":
    """Propose a change of the charter in force, or go on with an open draft that says the same. Return its copy.

    Args:
        home: the proposer.
        changes: settings such as `training.rounds=100`.
        rounds: the rounds of training under the new version; None for those that the present one has left.
        invite: the names of new members.
        without: the names of members to remove.
    """
    from p2pfl.node.charter.change import begin_change, draft_change
    from p2pfl.node.charter.draft_settings import with_settings
    from p2pfl.node.charter.drafts import SHORT_ID, Drafts
    from p2pfl.node.monitoring.status import rounds_left

    remaining_rounds = rounds_left(home)  # None if the charter has no training
    if remaining_rounds is None and rounds is not None:
        raise InvalidConfig("--rounds: this charter has no training of its own; propose a job with p2pfl propose")
    draft = draft_change(home, remaining_rounds if rounds is None else rounds, invite, without)
    _verify_settable(changes)
    drafts = Drafts(home)
    # By default the draft has the rounds that are left, and that number falls while the peer trains. Running the same
    # command again must not make a new draft for that. So `any_rounds` lets the rounds of equal drafts differ.
    asks_for_rounds = rounds is not None or any(setting.startswith("training.rounds=") for setting in changes)
    earlier_drafts = [change for change in drafts.open() if drafts.name in change.proposers]
    begun = begin_change(home, with_settings(draft, {}, changes), home.identity(), any_rounds=not asks_for_rounds)
    for change in earlier_drafts:
        if change.id != begun.id:
            say(f"your earlier draft {change.id[:SHORT_ID]} is withdrawn: each member has one open draft")
    if not asks_for_rounds and remaining_rounds == 0:
        say("the training has ended, so this version trains no further round; p2pfl change --rounds asks for more")
    return begun.store


def _verify_settable(changes: Sequence[str]) -> None:
    """Refuse settings, given as `key=value`, that p2pfl fills in when it drafts a change."""
    for setting in changes:
        key, _, _ = setting.partition("=")
        section, _, _ = key.partition(".")
        if section in ("version", "continues", "invited", "members"):
            raise InvalidConfig(f"--set {setting}: a change sets that itself; use --remove, or p2pfl invite")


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
