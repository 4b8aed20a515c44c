"""`p2pfl invite | join | sign | change`: how members who can reach each other bring a charter into force."""

import os
import shutil
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pfl.commands.agreeing import DAY, Code, Wait, agree, compare_and_sign, join_draft, meet
from p2pfl.commands.common import Changes, MemberFolder, charter_file, counted, say
from p2pfl.commands.new_member import (
    Announce,
    Listen,
    MemberOptions,
    answered,
    open_member,
    verify_announced,
    verify_table,
    with_member_options,
    with_table,
)
from p2pfl.core.errors import InvalidConfig

if TYPE_CHECKING:
    from p2pfl.core.charter import Charter
    from p2pfl.core.invitation import Invitation
    from p2pfl.node.disk.draft_desk import DraftDesk
    from p2pfl.node.disk.home import Home

joining_app = typer.Typer()


@joining_app.command(epilog="Next: the others run p2pfl join; when all have joined, every member runs p2pfl sign.")
@with_member_options
def invite(
    folder: Annotated[Path, typer.Argument(help="This member's folder; it is created if it does not exist.")],
    member: Annotated[
        list[str], typer.Option(help="The name of a member to invite. Repeatable. One that lost its key joins again.")
    ],
    *,
    charter: Annotated[
        Path | None,
        typer.Option(help="A draft from p2pfl charter new. Without it, one is made from --data and --target."),
    ] = None,
    target: Annotated[str | None, typer.Option(help="The column to predict.")] = None,
    name: Annotated[str, typer.Option(help="The federation's name.")] = "federation",
    changes: Changes = None,
    given: MemberOptions,
    code: Code = None,
    wait: Wait = DAY,
) -> None:
    """Invite members: write the charter, print the invitation, and wait until all have joined.

    If a charter is in force, its peers go on training, and change to the new one when all have signed it. Run the
    command again after an interruption; it goes on where it was. Until somebody has signed the first charter, you can
    also run it again with other members or --set.
    """
    from p2pfl.node.disk.change import begin_change, draft_folder, pending
    from p2pfl.node.disk.charter_file import CHARTER_FILE
    from p2pfl.node.disk.draft_desk import DraftDesk
    from p2pfl.node.disk.home import CONFIG_FILE, open_home, remember_charter

    if (folder / CONFIG_FILE).exists() and _is_in_force(known := open_home(folder)):
        _verify_key(known)
        if changes or charter:
            raise InvalidConfig(
                f"{known.charter_path}: is in force, so --set and --charter do not apply; leave them out, or draft "
                "other settings with p2pfl charter next"
            )
    home = _under_present_charter(open_member(folder, given))
    if _is_in_force(home):
        desk = pending(home)
        if desk is None or not {*member} <= _all_in(desk.read()):  # `begin_change` refuses a second change
            desk = begin_change(home, _rounds_left(home), invite=member)
    else:
        desk = DraftDesk(draft_folder(home, 1) / CHARTER_FILE)
        invited = sorted({home.config.name, *member})
        if desk.path.exists():
            _redraft(desk, invited, changes or ())
        else:
            home = home if charter else with_table(home)
            _draft(desk.path.parent, charter, home, target, {"name": name, "invited": invited}, changes or ())
        if "path" in home.data:
            verify_table(home, desk.path, "widen the ranges with --set")
        remember_charter(home, desk.path)
    join_draft(home, desk)
    invitation = _invitation(home, desk)
    say("send this line to those whom you invite; whoever has it can ask to join:")
    say("")
    say(str(invitation))
    say("")
    say(f"they run: p2pfl join INVITATION; the line is also in {desk.path.parent / 'invitation'}")
    agree(home, desk, code, wait)


@joining_app.command(epilog="Next, when all have joined: p2pfl sign.")
@with_member_options
def join(
    invitation: Annotated[str, typer.Argument(help="The line that you were sent, or a file with it.")],
    *,
    name: Annotated[str | None, typer.Option(help="This member's name, one of those invited.")] = None,
    folder: Annotated[Path, typer.Option(help="Where to create this member's folder.")] = Path(),
    given: MemberOptions,
    code: Code = None,
    wait: Wait = DAY,
) -> None:
    """Join the federation that invited you: create the key and the folder, check the table, and ask to join.

    On a terminal it asks for what no option gives. Run it again after an interruption; it goes on where it was.
    """
    from p2pfl.core.invitation import read_invitation
    from p2pfl.node.disk.change import draft_folder
    from p2pfl.node.disk.draft_desk import DraftDesk
    from p2pfl.node.disk.home import remember_charter
    from p2pfl.node.disk.store import read_text

    is_file = os.path.isfile(invitation)  # noqa: PTH113 - `Path` raises if the line is too long for a name
    line = read_text(Path(invitation), "the invitation") if is_file else invitation
    invited = read_invitation(line, invitation if is_file else "the invitation")
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".joining-", dir=folder) as made:
        received = Path(made) / "charter.toml"
        draft = _receive(invited, received, wait)
        say(f"{draft.name}, version {draft.version}: {draft.task.source}, {counted(draft.rounds, 'round')}")
        name = answered(name, "which member are you", "--name", draft.awaited() or draft.names())
        if name not in _all_in(draft):
            raise InvalidConfig(
                f"--name {name}: is not invited; choose one of {', '.join(draft.awaited() or draft.names())}"
            )
        _verify_may_join(folder / name, draft)
        home = open_member(folder / name, given)
        verify_table(home, received, "ask the member who invites for wider ranges")
        target = draft_folder(home, draft.version)
        if not _is_signed(target / received.name):
            shutil.rmtree(target, ignore_errors=True)
            shutil.copytree(made, target)
    desk = DraftDesk(target / "charter.toml")
    desk.keep(invited)
    if join_draft(home, desk):
        _offer(invited, desk, wait)
    remember_charter(home, desk.path)
    say(f"{home.config.name} has joined {draft.name}; its key and its settings are in {home.path}")
    say(f"back up {home.identity_path}: whoever has it can act as this member")
    agree(home, desk, code, wait)


@joining_app.command(epilog="Next, when all have signed: p2pfl doctor, and p2pfl peer.")
def sign(folder: MemberFolder = Path(), code: Code = None, wait: Wait = DAY) -> None:
    """Sign the charter that all have joined, after you have compared its code with the others by telephone.

    The code covers all keys and settings. Signatures are passed on while the members are online at the same time. Run
    the command again after an interruption; it goes on where it was.
    """
    from p2pfl.commands.text.charter import describe_charter
    from p2pfl.node.disk.change import pending
    from p2pfl.node.disk.draft_desk import DraftDesk
    from p2pfl.node.disk.home import open_home
    from p2pfl.node.joining.exchange import awaits_joins

    home = _under_present_charter(open_home(folder))
    _verify_key(home)
    desk = pending(home) or (_missed_change(home) if _is_in_force(home) else None) or DraftDesk(home.charter_path)
    draft = desk.read()
    if home.config.name in draft.awaited():
        join_draft(home, desk)
    if draft.awaited():
        draft = meet(home, desk, awaits_joins, wait)
    for line in describe_charter(draft):
        say(line)
    compare_and_sign(home, desk, code, wait)


@joining_app.command(epilog="Next: every other member runs p2pfl sign.")
def change(
    folder: MemberFolder = Path(),
    announce: Announce = None,
    listen: Listen = None,
    leave: Annotated[bool, typer.Option("--leave", help="This member leaves the federation.")] = False,
    remove: Annotated[list[str] | None, typer.Option(help="Remove this member. Repeatable.")] = None,
    rounds: Annotated[int | None, typer.Option(help="Rounds of training from now on. Default: those left.")] = None,
    code: Code = None,
    wait: Wait = DAY,
) -> None:
    """Change the charter in force: a new address, another number of rounds, or members who leave.

    All peers go on training. They change to the new charter at the end of a round, once all members have signed it. To
    add a member, or to replace a lost key, use p2pfl invite.
    """
    from p2pfl.node.disk.addresses import check_address
    from p2pfl.node.disk.change import begin_change, pending
    from p2pfl.node.disk.home import change_settings, open_home
    from p2pfl.node.joining.exchange import awaits_signatures

    home = _under_present_charter(open_home(folder))
    if not _is_in_force(home):
        raise InvalidConfig(f"{home.charter_path}: is not in force, so there is nothing to change; edit the draft")
    _verify_key(home)
    verify_announced(announce or ())
    for address in listen or ():
        check_address(address, "--listen")
    gone = {*(remove or ()), *([home.config.name] if leave else ())}
    desk = pending(home)
    if not (desk or announce or gone or rounds is not None):
        raise InvalidConfig("nothing to change; name --announce, --leave, --remove or --rounds")
    draft = None if desk is None else desk.read()
    if desk is None or draft is None or gone & _all_in(draft) or rounds not in (None, draft.training.rounds):
        desk = begin_change(home, _rounds_left(home) if rounds is None else rounds, without=gone)
    if addresses := {key: value for key, value in {"announce": announce, "listen": listen}.items() if value}:
        home = change_settings(home, addresses)
    if leave:
        meet(home, desk, awaits_signatures, wait)
        say(f"{home.config.name} has left {desk.read().name}")
        return
    join_draft(home, desk)
    agree(home, desk, code, wait)


def _under_present_charter(home: "Home") -> "Home":
    """Return a member under the charter in force, also if its peer has not run since that was signed."""
    from p2pfl.node.disk.port_lock import has_peer
    from p2pfl.node.joining.switch import switch_to_next_charter

    return home if has_peer(home) else switch_to_next_charter(home)


def _missed_change(home: "Home") -> "DraftDesk | None":
    """Return the draft of a change that others have begun a moment ago, or while this member's peer did not run."""
    import trio

    from p2pfl.node.disk.change import keep_change, pending
    from p2pfl.node.disk.charter_file import load_charter, parse_charter
    from p2pfl.node.disk.home import open_home
    from p2pfl.node.disk.port_lock import has_peer
    from p2pfl.node.joining.exchange import ask_for_change, unwrapped
    from p2pfl.node.joining.next_charter import PERIOD

    if has_peer(home):  # the running peer will have it soon
        until = time.monotonic() + 2 * PERIOD
        while (desk := pending(open_home(home.path / home.file))) is None and time.monotonic() < until:
            time.sleep(PERIOD / 10)
        return desk
    with unwrapped():
        text: str = trio.run(ask_for_change, home, load_charter(home.charter_path), home.identity())
    return keep_change(home, parse_charter(text, "the draft")) if text else None


def _verify_key(home: "Home") -> None:
    """End the command if this member has lost its key: only the others can let a new one in."""
    from p2pfl.node.monitoring.status import lost_key

    if not home.identity_path.exists():
        raise InvalidConfig(f"{home.identity_path}: the private key is missing; {lost_key(home)}")


def _verify_may_join(folder: Path, draft: "Charter") -> None:
    """End the command if a draft would take the place of a charter in force in a member's folder."""
    from p2pfl.node.disk.change import draft_folder
    from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
    from p2pfl.node.disk.home import CONFIG_FILE, open_home

    if not (folder / CONFIG_FILE).exists():
        return
    path = draft_folder(open_home(folder), draft.version) / CHARTER_FILE
    if _is_signed(path) and load_charter(path).hash() != draft.hash():
        raise InvalidConfig(
            f"{path}: is another charter, which all its members have signed; join with another --folder"
        )


def _all_in(draft: "Charter") -> set[str]:
    """Return the names of all who are in a draft or are to join it."""
    return {*draft.names(), *draft.awaited()}


def _is_in_force(home: "Home") -> bool:
    return _is_signed(home.charter_path)


def _is_signed(path: Path) -> bool:
    from p2pfl.crypto.charter.signatures import charter_faults
    from p2pfl.node.disk.charter_file import load_charter

    return path.exists() and not charter_faults(load_charter(path))


def _rounds_left(home: "Home") -> int:
    """Return how many rounds of training the present charter still has, as far as this member knows."""
    from p2pfl.node.disk.charter_file import load_charter
    from p2pfl.node.monitoring.status_file import STATUS_FILE, read_progress

    progress = read_progress(home.run_path / STATUS_FILE)
    return max(1, load_charter(home.charter_path).rounds - (0 if progress is None else progress.rounds))


def _draft(
    folder: Path, given: Path | None, home: "Home", target: str | None, values: dict[str, Any], changes: Sequence[str]
) -> None:
    """Write the draft into `folder`: a copy of a given one, or one for this member's table."""
    from p2pfl.node.disk.change import verify_enough
    from p2pfl.node.disk.charter_file import load_charter, save_charter
    from p2pfl.node.disk.draft import change_draft, draft_charter
    from p2pfl.node.disk.draft_desk import files_of
    from p2pfl.tables.draft import draft_table
    from p2pfl.tables.read_options import options_of

    if given is not None:
        path = charter_file(given)
        draft = load_charter(path)
        folder.mkdir(parents=True, exist_ok=True)
        for name in files_of(draft):
            shutil.copy(path.parent / name, folder / name)
        values = {"invited": values["invited"]}
    else:
        column = answered(target, "the column to predict", "--target")
        drafted = draft_table(Path(home.data["path"]), column, options_of(home.data))
        draft = draft_charter(folder, str(values["name"]), "tabular", {}, table=drafted.terms)
        for line in drafted.review:
            say(f"- {line}")
        say("these columns come from your file, with rounded ranges; all whom you invite will see them")
    changed = change_draft(folder, draft, values, changes)
    verify_enough(changed)
    _say_lost_patience(draft, changed)
    save_charter(folder / "charter.toml", changed)


def _redraft(desk: "DraftDesk", invited: Sequence[str], changes: Sequence[str]) -> None:
    """Give a first draft other members or settings, if these differ. Then everybody has to join it again."""
    from p2pfl.node.disk.change import verify_enough
    from p2pfl.node.disk.charter_file import save_charter
    from p2pfl.node.disk.draft import change_draft

    with desk.changing(), tempfile.TemporaryDirectory(prefix=".draft-", dir=desk.path.parent) as made:
        draft = desk.read()
        for path in desk.files().values():  # a change that is refused must leave the initial model as it is
            shutil.copy(path, made)
        empty = draft.model_copy(update={"members": (), "signatures": {}, "salts": {}})
        changed = change_draft(Path(made), empty, {"invited": invited}, changes)
        if changed.hash() == empty.hash():
            return
        if draft.signatures:
            raise InvalidConfig(
                f"{desk.path}: {min(draft.signatures)} has signed it, so its members and settings stay; sign it too, "
                "or begin again in new folders"
            )
        verify_enough(changed)
        Path(made, changed.model.file).replace(desk.path.parent / changed.model.file)
        save_charter(desk.path, changed)
    _say_lost_patience(draft, changed)
    say("the draft has changed: whoever has joined it runs p2pfl join again, with the same invitation")


def _say_lost_patience(before: "Charter", after: "Charter") -> None:
    if before.training.patience and not after.training.patience:
        say("these settings do not allow training.patience: every round trains, also if the model overfits")


def _invitation(home: "Home", desk: "DraftDesk") -> "Invitation":
    """Return the invitation to a draft. It is made once, and kept beside the draft."""
    from p2pfl.core.invitation import CHANNEL_BYTES, SECRET_BYTES, Invitation

    if (known := desk.invitation) is not None:
        own = desk.read().member(home.config.name)
        if own is not None and own.peer_id == known.peer:  # its address may have been corrected
            known = replace(known, addresses=tuple(home.config.announce))
            desk.keep(known)
        return known
    draft = desk.read()
    # Peers that run accept only connections under their charter.
    channel = os.urandom(CHANNEL_BYTES) if draft.continues is None else bytes.fromhex(draft.continues)
    peer, addresses = home.identity().peer_id, tuple(home.config.announce)
    made = Invitation(draft.name, peer, addresses, draft.security.suite, channel, os.urandom(SECRET_BYTES))
    desk.keep(made)
    return made


def _receive(invited: "Invitation", path: Path, wait: float) -> "Charter":
    """Get the draft and its files from the member who invites."""
    import trio

    from p2pfl.node.disk.charter_file import parse_charter, save_charter
    from p2pfl.node.disk.draft_desk import files_of
    from p2pfl.node.joining.exchange import ask_inviter, unwrapped
    from p2pfl.node.joining.protocol import fetch_draft, fetch_file
    from p2pfl.node.network.transport import DuplexStream

    async def receive(stream: DuplexStream) -> "Charter":
        draft = parse_charter(await fetch_draft(stream), "the draft")
        hashes = (draft.model.sha256, draft.task.sha256)
        for name, sha256 in zip(files_of(draft), hashes, strict=False):
            await fetch_file(stream, name, path.parent / name, sha256)
        return draft

    with unwrapped():
        draft: Charter = trio.run(ask_inviter, invited, receive, wait, say)
    save_charter(path, draft)
    return draft


def _offer(invited: "Invitation", desk: "DraftDesk", wait: float) -> None:
    """Ask the member who invites to add this member to the draft."""
    import trio

    from p2pfl.node.joining.exchange import ask_inviter, unwrapped
    from p2pfl.node.joining.protocol import exchange
    from p2pfl.node.network.transport import DuplexStream

    async def offer(stream: DuplexStream) -> bytes:
        return await exchange(stream, desk)

    with unwrapped():
        trio.run(ask_inviter, invited, offer, wait, say)
