"""A change of the charter while its peers train: they go on under the next version as soon as all have signed it."""

import shutil
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.core.text import quoted
from p2pfl.gossip.group.feasibility import averaging_faults
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter, save_charter
from p2pfl.node.disk.draft_desk import DraftDesk, files_of
from p2pfl.node.disk.home import Home, change_settings
from p2pfl.node.disk.membership import unused_version


def draft_folder(home: Home, version: int) -> Path:
    """Return the folder for a version of the charter in a member's folder."""
    return home.path / f"charter-{version}"


def pending(home: Home) -> DraftDesk | None:
    """Return the draft of the next charter; None if there is none."""
    return DraftDesk(home.path / home.config.next) if home.config.next else None


def begin_change(
    home: Home, rounds: int, invite: Collection[str] = (), without: Collection[str] = (), terms: Mapping[str, Any] = {}
) -> DraftDesk:
    """Draft the next version of the charter under which this member's peer runs, and note it in `peer.toml`.

    Args:
        home: the member.
        rounds: how many rounds of training follow.
        invite: who is to join. A member who is named joins with a new key.
        without: who leaves.
        terms: further settings at the top of the charter.

    Raises:
        InvalidConfig: another change is under way, a name is wrong, too few stay, or a file cannot be written.
    """
    if home.config.next:
        raise InvalidConfig(
            f"{home.path / home.file}: another change is under way, in {home.config.next}; sign it with p2pfl sign "
            f"{quoted(home.path)}, or remove the line next"
        )
    present = load_charter(home.charter_path)
    unknown = sorted(set(without) - set(present.names()))
    if unknown:
        raise InvalidConfig(f"{unknown[0]} is not a member; the members are {', '.join(present.names())}")
    if len({*present.names(), *invite} - set(without)) < 2:
        raise InvalidConfig("a federation needs at least two members; invite another one first, or stop the peers")
    gone = {*without, *invite}
    # Nobody keeps its commitment: each version needs new salts. The keys stay, so nobody can take another's name.
    members = [member.model_dump() | {"salt_commitment": None} for member in present.members if member.name not in gone]
    values = present.model_dump() | {
        "version": max(present.version + 1, unused_version(home, present.name)),
        "continues": present.hash().hex(),
        "invited": sorted({*present.names(), *invite} - set(without)),
        "members": members,
        "signatures": {},
        "salts": {},
        **terms,
    }
    values["training"] |= {"rounds": rounds}
    draft = validate(Charter, values, "draft")
    verify_enough(draft)
    return keep_change(home, draft)


def verify_enough(draft: Charter) -> None:
    """Check that those who are invited to a draft can average as it says. Otherwise none of them could sign it.

    Raises:
        InvalidConfig: they cannot.
    """
    if draft.averaging.topology == "groups":  # a graph is known only when all have joined
        for fault in averaging_faults(len(draft.invited or ()), draft.averaging):
            # A change keeps the settings, so advice about them would not help.
            kept = f"{fault.partition('; ')[0]}; invite more members first, or stop the peers"
            raise InvalidConfig(fault if draft.continues is None else kept)


def keep_change(home: Home, draft: Charter) -> DraftDesk:
    """Write a draft that continues the present charter into this member's folder, and note it in `peer.toml`.

    Raises:
        InvalidConfig: it does not continue the present charter, or a file cannot be written.
    """
    present = load_charter(home.charter_path)
    if not continues(draft, present):
        raise InvalidConfig(f"version {draft.version} of {draft.name} does not continue {home.charter_path}")
    folder = draft_folder(home, draft.version)
    try:
        folder.mkdir(exist_ok=True)
        for name in files_of(present):
            shutil.copy(home.charter_path.parent / name, folder / name)
    except OSError as error:
        raise InvalidConfig(f"{folder}: cannot be written: {error.strerror}") from error
    desk = DraftDesk(folder / CHARTER_FILE)
    save_charter(desk.path, draft)
    change_settings(home, {"next": f"{folder.name}/{CHARTER_FILE}"})
    return desk


def continues(draft: Charter, present: Charter) -> bool:
    """Return whether a draft is a later version of a charter, for the same task and initial model."""
    return (
        draft.continues == present.hash().hex()
        and (draft.name, draft.task, draft.model) == (present.name, present.task, present.model)
        and draft.version > present.version
    )
