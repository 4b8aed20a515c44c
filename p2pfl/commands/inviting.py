"""`p2pfl invite`: a member writes the first charter or the next one, and lets others in."""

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
from p2pfl.commands.common import Changes, charter_file, say
from p2pfl.commands.new_member import MemberOptions, open_member, verify_table, with_member_options, with_table
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted

if TYPE_CHECKING:
    from p2pfl.core.charter import BaseCharter
    from p2pfl.core.invitation import Invitation
    from p2pfl.node.charter.drafts import DraftStore
    from p2pfl.node.disk.home import Home

inviting_app = typer.Typer()


class _Wishes(NamedTuple):
    """The options of `invite` that decide about a first draft."""

    members: Sequence[str]
    charter: Path | None
    target: str | None
    name: str | None
    changes: Sequence[str]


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
    changes: Changes = None,
    free: Annotated[
        str | None, typer.Option(metavar="NAME", help="Free a name under which somebody has joined by mistake.")
    ] = None,
    given: MemberOptions,
    code: Code = None,
    wait: Wait = DAY,
) -> None:
    """Invite members: write the charter, print the invitation, and wait until all have joined.

    If a charter is in force, its peers go on, and change to the new one when all have signed it. Run the command again
    after an interruption; it goes on where it was. Until somebody has signed the first charter, you can also run it
    again with other options.
    """
    from p2pfl.node.disk.home import CONFIG_FILE, open_home

    wishes = _Wishes(member or (), charter, target, name, changes or ())
    if charter and target:
        raise InvalidConfig("--target does not apply to --charter, which has its task already; leave one of them out")
    known = open_home(folder) if (folder / CONFIG_FILE).exists() else None
    if not (member or known):
        raise InvalidConfig("--member is missing; name each member to invite")
    if known is not None and is_in_force(known):
        verify_key(known)
        if charter or target or name:
            raise InvalidConfig(
                f"{known.charter_path}: is in force, so --target, --name and --charter do not apply; to begin a second "
                f"task with the same members, run p2pfl propose {quoted(folder)}"
            )
    home = under_present_charter(open_member(folder, given))
    if is_in_force(home):
        desk = _next_draft(home, wishes, free)
    else:
        home, desk = _first_draft(home, wishes, free)
    join_draft(home, desk)
    invitation = _invitation(home, desk)
    say_cautions(desk.read())
    say("send this line to those whom you invite; whoever has it can ask to join:")
    say("")
    say(str(invitation))
    say("")
    say(f"they run: p2pfl join INVITATION; the line is also in {desk.path.parent / 'invitation'}")
    agree(home, desk, code, wait)


def _next_draft(home: "Home", wishes: _Wishes, free: str | None) -> "DraftStore":
    """Return the draft of a change that lets members in."""
    from p2pfl.node.charter.drafts import Drafts

    drafts = Drafts(home)
    own = next((change for change in drafts.open() if drafts.name in change.proposers and change.desk.invitation), None)
    if drafts.name in wishes.members:
        raise InvalidConfig(f"--member {drafts.name}: is this member; another one must invite it with a new key")
    invited = wishes.members or (sorted(own.members - {*own.record.kept}) if own else ())
    if not invited:
        raise InvalidConfig("--member is missing; name each member to invite")
    if free is not None:
        if own is None or free in own.record.kept or own.charter.member(free) is None:
            raise InvalidConfig(f"--free {free}: nobody has joined under this name with your invitation")
        drafts.say(own, home.identity(), "withdraw")
        say("the draft has changed: whoever has joined it runs p2pfl join again, with the same invitation")
    for name in sorted({*invited} & {*drafts.present.names()}):
        say(f"{name} is a member already: it has to join again, and its present key is void then")
    desk = (
        own.desk
        if own and not (wishes.members or wishes.changes or free)
        else propose(home, wishes.changes, invite=invited)
    )
    if own is not None and desk.invitation is None and (earlier := own.desk.invitation) is not None:
        desk.keep(earlier)
    return desk


def _first_draft(home: "Home", wishes: _Wishes, free: str | None) -> "tuple[Home, DraftStore]":
    """Write the first draft, or give it other members or settings. Then everybody has to join it again."""
    from p2pfl.core.charter import Charter
    from p2pfl.node.charter.change import verify_enough
    from p2pfl.node.charter.drafts import DraftStore, draft_folder
    from p2pfl.node.charter.new_charter import change_draft
    from p2pfl.node.disk.charter_file import CHARTER_FILE, files_of, save_charter
    from p2pfl.node.disk.home import remember_charter

    desk = DraftStore(draft_folder(home, 1) / CHARTER_FILE, home.config.name)
    before = desk.read() if desk.path.exists() else None
    if before is None and (free or not wishes.members):
        raise InvalidConfig("nobody is invited yet; name each member to invite with --member, and leave out --free")
    if before is None and not (wishes.charter or wishes.target) and sys.stdin.isatty():
        asked = typer.prompt("the column to predict (none, if members only run jobs)", default="", show_default=False)
        wishes = wishes._replace(target=str(asked).strip() or None)
    home = with_table(home) if wishes.target else home
    values: dict[str, Any] = {"name": wishes.name} if wishes.name else {}
    values |= {"invited": sorted({home.config.name, *wishes.members})} if wishes.members else {}
    desk.path.parent.mkdir(exist_ok=True)
    # A change that is refused must leave the initial model as it is.
    with tempfile.TemporaryDirectory(prefix=".draft-", dir=desk.path.parent) as made:
        draft = _drafted(Path(made), home, wishes, desk, before)
        kept = {} if before is None else {"invited": before.invited} | ({} if wishes.charter else {"name": before.name})
        changed = change_draft(Path(made), draft, kept | values, wishes.changes)
        with desk.changing():
            before = desk.read() if before is not None else None
            if before is None or changed.hash() != _without_members(before).hash():
                if before is not None and before.signatures:
                    raise InvalidConfig(
                        f"{desk.path}: {min(before.signatures)} has signed it, so its members and settings stay; sign "
                        "it too, or begin again in new folders"
                    )
                verify_enough(changed)
                for name in files_of(changed):
                    Path(made, name).replace(desk.path.parent / name)
                save_charter(desk.path, changed)
                if before is not None:
                    say("the draft has changed: whoever has joined it runs p2pfl join again, with the same invitation")
    if (
        isinstance(draft, Charter)
        and isinstance(changed, Charter)
        and draft.training.patience
        and not changed.training.patience
    ):
        say("these settings do not allow training.patience: every round trains, also if the model overfits")
    if free is not None:
        desk.free(free)
        say(f"the name {free} is free again")
    if "path" in home.data:
        verify_table(home, desk.path, "widen the ranges with --set")
    remember_charter(home, desk.path)
    return home, desk


def _drafted(
    folder: Path, home: "Home", wishes: _Wishes, desk: "DraftStore", before: "BaseCharter | None"
) -> "BaseCharter":
    """Return a draft without members, whose files are in `folder`: a given one, the earlier one, or a new one."""
    from p2pfl.core.charter import Charter, ConsortiumCharter
    from p2pfl.node.charter.drafts import is_plain_name
    from p2pfl.node.charter.new_charter import draft_charter
    from p2pfl.node.disk.charter_file import files_of, load_any_charter
    from p2pfl.tables.draft import draft_table
    from p2pfl.tables.read_options import options_of

    table = before.task.table if isinstance(before, Charter) else None
    if wishes.target and (table is None or table.target.column != wishes.target):
        drafted = draft_table(Path(home.data["path"]), wishes.target, options_of(home.data))
        for line in drafted.review:
            say(f"- {line}")
        say("these columns come from your file, with rounded ranges; all whom you invite will see them")
        return draft_charter(folder, "federation", "tabular", {}, table=drafted.terms)
    if wishes.charter is None and before is None:
        say("without --target, this consortium has no task of its own: its members propose jobs")
        return ConsortiumCharter(name="federation")
    path = desk.path if wishes.charter is None else charter_file(wishes.charter)
    draft = load_any_charter(path)
    for name in files_of(draft):
        if not is_plain_name(name):
            raise InvalidConfig(f"{path}: names {name}; put that file beside the charter, and name it so")
        shutil.copy(path.parent / name, folder / name)
    return _without_members(draft)


def _without_members(draft: "BaseCharter") -> "BaseCharter":
    return draft.model_copy(update={"members": (), "signatures": {}, "salts": {}})


def _invitation(home: "Home", desk: "DraftStore") -> "Invitation":
    """Return the invitation to a draft. It is made once, and kept beside the draft."""
    from p2pfl.core.invitation import CHANNEL_BYTES, SECRET_BYTES, Invitation

    draft, addresses = desk.read(), tuple(home.config.announce)
    if (known := desk.invitation) is not None:
        own = draft.member(home.config.name)
        if own is not None and own.peer_id == known.peer:  # its address may have been corrected, or the draft
            known = replace(known, federation=draft.name, addresses=addresses, suite=draft.security.suite)
            desk.keep(known)
        return known
    # Peers that run accept only connections under their charter.
    channel = os.urandom(CHANNEL_BYTES) if draft.continues is None else bytes.fromhex(draft.continues)
    made = Invitation(
        draft.name, home.identity().peer_id, addresses, draft.security.suite, channel, os.urandom(SECRET_BYTES)
    )
    desk.keep(made)
    return made
