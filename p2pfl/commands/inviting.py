"""`p2pfl invite`: a member writes a draft of the charter, and invites others to join it.

The charter is the signed agreement of all members. Without one in force, the command writes the first draft
(`_first_draft`); with one, it drafts a change that lets members in (`_next_draft`). The command may be run again, so
both may find an *earlier* draft of this member, and go on with it. A `DraftStore` is the folder of one draft, and a
`Home` is this member's folder with its settings. `agreeing.py` has the steps that follow: joining, comparing a short
code that identifies the draft, and signing.
"""

import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from p2pfl.commands.agreeing import (
    DAY,
    Code,
    Wait,
    agree,
    is_in_force,
    join_draft,
    propose,
    say_cautions,
    under_present_charter,
    verify_key,
)
from p2pfl.commands.common import Changes, EpsilonOption, charter_file, say
from p2pfl.commands.new_member import MemberOptions, open_member, verify_table, with_member_options, with_table
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted

if TYPE_CHECKING:
    from p2pfl.core.charter import BaseCharter
    from p2pfl.core.invitation import Invitation
    from p2pfl.node.charter.change_record import Change
    from p2pfl.node.charter.draft_store import DraftStore
    from p2pfl.node.charter.drafts import Drafts
    from p2pfl.node.charter.noise_terms import Epsilon
    from p2pfl.node.disk.home import Home

inviting_app = typer.Typer()

_JOIN_AGAIN = "the draft has changed: whoever has joined it runs p2pfl join again, with the same invitation"


class _DraftOptions(NamedTuple):
    """The options of `invite` that say what the draft is to have."""

    members: Sequence[str]
    charter: Path | None
    target: str | None
    name: str | None
    changes: Sequence[str]
    epsilon: "Epsilon | None"


@inviting_app.command(epilog="Next: the others run p2pfl join; when all have joined, every member runs p2pfl sign.")
@with_member_options
def invite(
    folder: Annotated[Path, typer.Argument(help="This member's folder; it is created if it does not exist.")],
    member: Annotated[
        list[str] | None,
        typer.Option(help="The name of a member to invite. Repeatable. One that lost its key joins again."),
    ] = None,
    *,
    charter: Annotated[Path | None, typer.Option(help="A draft from p2pfl charter new.")] = None,
    target: Annotated[
        str | None,
        typer.Option(help="The column of --data to predict. Without it and --charter, members only run jobs."),
    ] = None,
    name: Annotated[str | None, typer.Option(help="The consortium's name. Default: federation.")] = None,
    epsilon: EpsilonOption = None,
    changes: Changes = None,
    free: Annotated[
        str | None, typer.Option(metavar="NAME", help="Free a name under which somebody has joined by mistake.")
    ] = None,
    given: MemberOptions,  # `with_member_options` turns this into the options for a new member, such as --data
    code: Code = None,
    wait: Wait = DAY,
) -> None:
    """Invite members: write the charter, print the invitation, and wait until all have joined.

    If a charter is in force, its peers go on, and change to the new one when all have signed it. Run the command again
    after an interruption; it goes on where it was. Until somebody has signed the first charter, you can also run it
    again with other options.
    """
    from p2pfl.node.charter.noise_terms import epsilon_from

    options = _DraftOptions(member or (), charter, target, name, changes or (), epsilon_from(epsilon))
    _verify_options(folder, options)
    # A next charter may have been signed since the peer last ran. Then the member changes to it first.
    home = under_present_charter(open_member(folder, given))
    if is_in_force(home):
        store = _next_draft(home, options, free)
    else:
        home, store = _first_draft(home, options, free)
    join_draft(home, store)
    invitation = _invitation(home, store)
    say_cautions(store.read())
    say("send this line to those whom you invite; whoever has it can ask to join:")
    say("")
    say(str(invitation))
    say("")
    say(f"they run: p2pfl join INVITATION; the line is also in {store.path.parent / 'invitation'}")
    agree(home, store, code, wait)


def _verify_options(folder: Path, options: _DraftOptions) -> None:
    """Refuse options that do not fit each other or the member's state, before anything is written."""
    from p2pfl.node.disk.home import CONFIG_FILE, open_home

    if options.charter and options.target:
        raise InvalidConfig("--target does not apply to --charter, which has its task already; leave one of them out")
    existing = open_home(folder) if (folder / CONFIG_FILE).exists() else None
    if not (options.members or existing):
        raise InvalidConfig("--member is missing; name each member to invite")
    if existing is not None and is_in_force(existing):
        verify_key(existing)
        if options.charter or options.target or options.name or options.epsilon:
            raise InvalidConfig(
                f"{existing.charter_path}: is in force, so --target, --epsilon, --name and --charter do not apply; to "
                f"begin a second task with the same members, run p2pfl propose {quoted(folder)}"
            )


def _next_draft(home: "Home", options: _DraftOptions, free: str | None) -> "DraftStore":
    """Return the draft of a change that lets members in.

    That is a new one, unless this member has an earlier one and no option asks for something else. `free` is a name
    under which somebody has joined the earlier one by mistake.
    """
    from p2pfl.node.charter.drafts import Drafts

    drafts = Drafts(home)
    earlier = _own_inviting_draft(drafts)
    invited = _names_to_invite(drafts.name, options, earlier)
    if free is not None:
        _withdraw_to_free(free, home, drafts, earlier)
    for name in sorted({*invited} & {*drafts.present.names()}):
        say(f"{name} is a member already: it has to join again, and its present key is void then")
    asks_for_other_draft = bool(options.members or options.changes or free)
    if earlier and not asks_for_other_draft:
        return earlier.store
    store = propose(home, options.changes, invite=invited)
    if earlier is not None and store.invitation is None:
        sent_invitation = earlier.store.invitation
        if sent_invitation is not None:
            store.keep(sent_invitation)  # Saving it with the new draft keeps the line valid that was already sent.
    return store


def _own_inviting_draft(drafts: "Drafts") -> "Change | None":
    """Return the open draft that this member has proposed with an invitation; None if there is none."""
    return next((each for each in drafts.open() if drafts.name in each.proposers and each.store.invitation), None)


def _names_to_invite(own_name: str, options: _DraftOptions, earlier: "Change | None") -> Sequence[str]:
    """Return the names given with `--member`, or else those that the earlier draft invited."""
    if own_name in options.members:
        raise InvalidConfig(f"--member {own_name}: is this member; another one must invite it with a new key")
    invited = options.members
    if earlier and not invited:
        # A draft's `kept` members stay with their present keys. All its other members were invited.
        invited = sorted(earlier.members - {*earlier.record.kept})
    if not invited:
        raise InvalidConfig("--member is missing; name each member to invite")
    return invited


def _withdraw_to_free(name: str, home: "Home", drafts: "Drafts", earlier: "Change | None") -> None:
    """Withdraw the earlier draft, because the wrong person has joined it under `name`."""
    if earlier is None or name in earlier.record.kept or earlier.charter.member(name) is None:
        raise InvalidConfig(f"--free {name}: nobody has joined under this name with your invitation")
    drafts.say(earlier, home.identity(), "withdraw")  # signs the withdrawal, for the other members to see
    say(_JOIN_AGAIN)


def _first_draft(home: "Home", options: _DraftOptions, free: str | None) -> "tuple[Home, DraftStore]":
    """Write the first draft, or give it other members or settings. Then everybody has to join it again."""
    from p2pfl.node.charter.draft_store import DraftStore
    from p2pfl.node.charter.drafts import draft_folder
    from p2pfl.node.charter.new_charter import change_draft
    from p2pfl.node.charter.noise_terms import COST_OF_NOISE
    from p2pfl.node.disk.charter_file import CHARTER_FILE
    from p2pfl.node.disk.next_charter import remember_charter

    store = DraftStore(draft_folder(home, 1) / CHARTER_FILE, home.config.name)
    earlier = store.read() if store.path.exists() else None
    if earlier is None:
        if free or not options.members:
            raise InvalidConfig("nobody is invited yet; name each member to invite with --member, and leave out --free")
        options = _with_asked_target(options)
    if options.target:
        home = with_table(home)  # asks for the member's table, if its settings name none
    store.path.parent.mkdir(exist_ok=True)
    # The files are made in a temporary folder: if the new draft is refused, the earlier one keeps its initial model.
    with tempfile.TemporaryDirectory(prefix=".draft-", dir=store.path.parent) as temporary:
        folder = Path(temporary)
        base = _base_draft(folder, home, options, store, earlier)
        base = _with_epsilon(folder, home, base, options.epsilon)
        draft = change_draft(folder, base, _name_and_invited(home, options, earlier), options.changes)
        _save(store, folder, draft)
    if _patience_of(base) and not _patience_of(draft):
        say("these settings do not allow training.patience: every round trains, also if the model overfits")
    if options.epsilon not in (None, "none"):
        say(COST_OF_NOISE)
    if free is not None:
        store.free(free)
        say(f"the name {free} is free again")
    if "path" in home.data:
        verify_table(home, store.path, "widen the ranges with --set")
    remember_charter(home, store.path)
    return home, store


def _with_asked_target(options: _DraftOptions) -> _DraftOptions:
    """On a terminal, ask for the column to predict, if no option says what the task is."""
    if options.charter or options.target or not sys.stdin.isatty():
        return options
    answer = typer.prompt("the column to predict (none, if members only run jobs)", default="", show_default=False)
    return options._replace(target=str(answer).strip() or None)


def _base_draft(
    folder: Path, home: "Home", options: _DraftOptions, store: "DraftStore", earlier: "BaseCharter | None"
) -> "BaseCharter":
    """Return the draft to which the other options are applied. It has no members, and its files are in `folder`.

    It is the first of these that applies: a new one for `--target`, unless the earlier draft has that target; the one
    of `--charter`; the earlier one; a new one without a task.
    """
    from p2pfl.core.charter import Charter, ConsortiumCharter
    from p2pfl.node.charter.new_charter import draft_charter
    from p2pfl.tables.draft import draft_table
    from p2pfl.tables.read_options import options_of

    earlier_table = earlier.task.table if isinstance(earlier, Charter) else None
    earlier_target = None if earlier_table is None else earlier_table.target.column
    if options.target and options.target != earlier_target:
        columns = draft_table(Path(home.data["path"]), options.target, options_of(home.data))
        for line in columns.review:
            say(f"- {line}")
        say("these columns come from your file, with rounded ranges; all whom you invite will see them")
        return draft_charter(folder, "federation", "tabular", {}, table=columns.terms)
    if options.charter is not None:
        return _copied_draft(charter_file(options.charter), folder)
    if earlier is not None:
        return _copied_draft(store.path, folder)
    say("without --target, this consortium has no task of its own: its members propose jobs")
    return ConsortiumCharter(name="federation")


def _copied_draft(path: Path, folder: Path) -> "BaseCharter":
    """Return the draft in a file without its members, and copy the files that it names into `folder`."""
    from p2pfl.node.charter.draft_store import is_plain_name
    from p2pfl.node.disk.charter_file import files_of, load_any_charter

    draft = load_any_charter(path)
    for name in files_of(draft):
        if not is_plain_name(name):
            raise InvalidConfig(f"{path}: names {name}; put that file beside the charter, and name it so")
        shutil.copy(path.parent / name, folder / name)
    return _without_members(draft)


def _with_epsilon(folder: Path, home: "Home", draft: "BaseCharter", epsilon: "Epsilon | None") -> "BaseCharter":
    """Apply `--epsilon` to a draft. `epsilon` is None without that option, and "none" if it asks for no noise."""
    from p2pfl.core.charter import Charter
    from p2pfl.node.charter.new_charter import change_epsilon

    if epsilon is None:
        return draft
    if isinstance(draft, Charter):
        return change_epsilon(folder, draft, epsilon, home.data, say)
    if epsilon != "none":
        raise InvalidConfig("--epsilon applies to a training; add --target, or give it later to p2pfl propose")
    return draft


def _name_and_invited(home: "Home", options: _DraftOptions, earlier: "BaseCharter | None") -> dict[str, Any]:
    """Return the settings `name` and `invited`: as the options give them, or else as the earlier draft has them."""
    settings: dict[str, Any] = {}
    if earlier is not None:
        settings["invited"] = earlier.invited
        if not options.charter:  # a draft from --charter brings its own name
            settings["name"] = earlier.name
    if options.name:
        settings["name"] = options.name
    if options.members:
        settings["invited"] = sorted({home.config.name, *options.members})
    return settings


def _save(store: "DraftStore", folder: Path, draft: "BaseCharter") -> None:
    """Replace the stored draft by one whose files are in `folder`, unless both say the same."""
    from p2pfl.node.charter.change import verify_enough
    from p2pfl.node.disk.charter_file import files_of, save_charter

    with store.changing():
        earlier = store.read() if store.path.exists() else None
        if earlier is not None and draft.hash() == _without_members(earlier).hash():
            return
        if earlier is not None and earlier.signatures:
            raise InvalidConfig(
                f"{store.path}: {min(earlier.signatures)} has signed it, so its members and settings stay; sign it "
                "too, or begin again in new folders"
            )
        verify_enough(draft)
        for name in files_of(draft):
            (folder / name).replace(store.path.parent / name)
        save_charter(store.path, draft)
    if earlier is not None:
        say(_JOIN_AGAIN)


def _patience_of(draft: "BaseCharter") -> int | None:
    """Return the draft's setting for stopping a training early; None without it, or without a training."""
    from p2pfl.core.charter import Charter

    return draft.training.patience if isinstance(draft, Charter) else None


def _without_members(draft: "BaseCharter") -> "BaseCharter":
    return draft.model_copy(update={"members": (), "signatures": {}, "salts": {}})


def _invitation(home: "Home", store: "DraftStore") -> "Invitation":
    """Return the invitation to a draft. It is made once, and kept beside the draft."""
    from p2pfl.core.invitation import CHANNEL_BYTES, SECRET_BYTES, Invitation

    draft = store.read()
    addresses = tuple(home.config.announce)
    if (stored := store.invitation) is not None:
        own_entry = draft.member(home.config.name)
        if own_entry is not None and own_entry.peer_id == stored.peer:
            # This member made the invitation, and may have corrected its address or the draft since.
            stored = replace(stored, federation=draft.name, addresses=addresses, suite=draft.security.suite)
            store.keep(stored)
        return stored
    # A connection succeeds only if both ends give the same *channel* id. Running peers use the hash of their charter,
    # which the draft of a change has in `continues`. For a first draft no peer runs, and a random value serves.
    channel = os.urandom(CHANNEL_BYTES) if draft.continues is None else bytes.fromhex(draft.continues)
    invitation = Invitation(
        draft.name, home.identity().peer_id, addresses, draft.security.suite, channel, os.urandom(SECRET_BYTES)
    )
    store.keep(invitation)
    return invitation
