"""Writes the first draft of a consortium's charter for `p2pfl invite`, or changes it if the command is run again.

The *charter* is the agreement that all members sign. A `DraftStore` is the folder of one draft, and a `Home` is this
member's folder with its settings. The *earlier* draft is the one that a previous run of the command has left there.
Functions import what they need themselves, so that the command line starts quickly.
"""

import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import typer

from p2pfl.commands.common import charter_file, say
from p2pfl.commands.membership.new_member import verify_table, with_table
from p2pfl.core.errors import InvalidConfig

if TYPE_CHECKING:
    from p2pfl.core.charter import BaseCharter
    from p2pfl.node.charter.draft_store import DraftStore
    from p2pfl.node.charter.noise_terms import Epsilon
    from p2pfl.node.disk.home import Home

JOIN_AGAIN = "the draft has changed: whoever has joined it runs p2pfl join again, with the same invitation"


class DraftOptions(NamedTuple):
    """The options of `invite` that say what the draft is to have."""

    members: Sequence[str]
    charter: Path | None
    target: str | None
    name: str | None
    changes: Sequence[str]
    epsilon: "Epsilon | None"


def first_draft(home: "Home", options: DraftOptions, free: str | None) -> "tuple[Home, DraftStore]":
    """Write the first draft, or give it other members or settings. Then everybody has to join it again.

    `free` is the option `--free`: the name of an invited member under which somebody has joined, to be released again.
    """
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
        draft = change_draft(folder, base, _top_settings(home, options, earlier), options.changes)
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


def _with_asked_target(options: DraftOptions) -> DraftOptions:
    """On a terminal, ask for the column to predict, if no option says what the task is."""
    if options.charter or options.target or not sys.stdin.isatty():
        return options
    answer = typer.prompt("the column to predict (none, if members only run jobs)", default="", show_default=False)
    return options._replace(target=str(answer).strip() or None)


def _base_draft(
    folder: Path, home: "Home", options: DraftOptions, store: "DraftStore", earlier: "BaseCharter | None"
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
        person = home.dataset().person_column()
        columns = draft_table(Path(home.data["path"]), options.target, options_of(home.data), person=person)
        for line in columns.review:
            say(f"- {line}")
        say("these columns come from your file, with rounded ranges; all whom you invite will see them")
        return draft_charter(folder, "federation", "tabular", {}, table=columns.terms)
    if options.charter is not None:
        return _copied_draft(charter_file(options.charter), folder)
    if earlier is not None:
        return _copied_draft(store.path, folder)
    say("without --target, this consortium has no task of its own: its members propose jobs")
    return ConsortiumCharter(name="federation", forwarding=True)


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
        raise InvalidConfig("--epsilon applies to a training job; add --target, or give it later to p2pfl propose")
    return draft


def _top_settings(home: "Home", options: DraftOptions, earlier: "BaseCharter | None") -> dict[str, Any]:
    """Return the settings `name`, `invited` and `forwarding`: as the options give them, or as the earlier draft has."""
    settings: dict[str, Any] = {}
    if earlier is not None:
        settings["invited"] = earlier.invited
        if not earlier.forwarding:  # It may have been left out for a member that has joined.
            settings["forwarding"] = None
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
        say(JOIN_AGAIN)


def _patience_of(draft: "BaseCharter") -> int | None:
    """Return the draft's setting for stopping a training early; None without it, or without a training."""
    from p2pfl.core.charter import Charter

    return draft.training.patience if isinstance(draft, Charter) else None


def _without_members(draft: "BaseCharter") -> "BaseCharter":
    return draft.model_copy(update={"members": (), "signatures": {}, "salts": {}})
