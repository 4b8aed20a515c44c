"""Proposes a change of the charter in force, for commands and for programs."""

from collections.abc import Callable, Collection, Sequence

from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.identity import Identity
from p2pfl.node.charter.change import begin_change, draft_change
from p2pfl.node.charter.change_record import Change
from p2pfl.node.charter.draft_settings import with_settings
from p2pfl.node.charter.drafts import SHORT_ID, Drafts
from p2pfl.node.disk.home import Home
from p2pfl.node.monitoring.status import rounds_left


def propose_change(
    home: Home,
    changes: Sequence[str],
    rounds: int | None = None,
    invite: Collection[str] = (),
    without: Collection[str] = (),
    *,
    tell: Callable[[str], None],
    identity: Identity | None = None,
) -> Change:
    """Propose a change of the charter in force, or go on with an open draft that says the same. Return it.

    Args:
        home: the proposer.
        changes: settings such as `training.rounds=100`.
        rounds: the rounds of training under the new version; None for those that the present one has left.
        invite: the names of new members.
        without: the names of members to remove.
        tell: is called with remarks for the proposer.
        identity: the proposer's key, if it has been read already.
    """
    remaining_rounds = rounds_left(home)  # None if the charter has no training
    if remaining_rounds is None and rounds is not None:
        raise InvalidConfig("--rounds: this charter has no training of its own; propose a job with p2pfl propose")
    draft = draft_change(home, remaining_rounds if rounds is None else rounds, invite, without)
    _verify_settable(changes)
    draft = with_settings(draft, {}, changes)
    drafts = Drafts(home)
    # By default the draft has the rounds that are left, and that number falls while the peer trains. Running the same
    # command again must not make a new draft for that. So `any_rounds` lets the rounds of equal drafts differ.
    asks_for_rounds = rounds is not None or any(setting.startswith("training.rounds=") for setting in changes)
    earlier_drafts = [change for change in drafts.open() if drafts.name in change.proposers]
    begun = begin_change(home, draft, identity or home.identity(), any_rounds=not asks_for_rounds)
    for change in earlier_drafts:
        if change.id != begun.id:
            tell(f"your earlier draft {change.id[:SHORT_ID]} is withdrawn: each member has one open draft")
    if not asks_for_rounds and remaining_rounds == 0:
        tell("the training has ended, so this version trains no further round; p2pfl change --rounds asks for more")
    return begun


def _verify_settable(changes: Sequence[str]) -> None:
    """Refuse settings, given as `key=value`, that p2pfl fills in when it drafts a change."""
    for setting in changes:
        key, _, _ = setting.partition("=")
        section, _, _ = key.partition(".")
        if section in ("version", "continues", "invited", "members"):
            raise InvalidConfig(f"--set {setting}: a change sets that itself; use --remove, or p2pfl invite")
