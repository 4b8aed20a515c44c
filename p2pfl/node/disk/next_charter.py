"""When `next` in `peer.toml`, a draft that the member has joined or signed, takes the place of `charter`."""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.charter.beacon import drawn_from
from p2pfl.crypto.charter.signing import charter_faults
from p2pfl.crypto.charter.succession import continues, has_majority, kept_keys
from p2pfl.node.disk.charter_file import load_any_charter
from p2pfl.node.disk.home import Home, change_settings
from p2pfl.node.disk.run_files import LEAVING_FILE
from p2pfl.node.disk.run_owner import owner_of
from p2pfl.node.disk.store import has_record, read_text

REVEALED_FILE = "revealed-salts"
"""The file in which a member records each version that it signs, with a line: federation, version, digest.

The digest (`drawn_from`) covers the members' names and keys, and their commitments to secret random numbers, the
*salts*. The file has its name because signing reveals the member's salt; see `p2pfl.crypto.charter.beacon`."""


def has_run(home: Home) -> bool:
    """Return whether a peer of this member has run under the charter that `peer.toml` names."""
    try:
        return owner_of(home.run_path) == load_any_charter(home.charter_path).hash().hex()
    except InvalidConfig:
        return False


def remember_charter(home: Home, charter: Path) -> bool:
    """Note in `peer.toml` the charter that this member joined or signed. The rest of the file stays as it is.

    It becomes `next` if it is a later version of the present charter, or if the member's peer has already run under
    the present one. That then stays in force until all have signed the new one. Otherwise it becomes `charter`.

    Returns:
        Whether the file had to be changed.

    Raises:
        InvalidConfig: the file cannot be written.
    """
    if home.charter_path.resolve() == charter.resolve():
        return False
    was_run = has_run(home)
    is_successor = False
    with suppress(InvalidConfig):  # A new member has no present charter.
        is_successor = continues(load_any_charter(charter), load_any_charter(home.charter_path))
    key = "next" if was_run or is_successor else "charter"
    relative_path = os.path.relpath(charter.resolve(), home.path.resolve())
    if getattr(home.config, key) == relative_path:
        return False
    change_settings(home, {key: relative_path})
    return True


def upcoming(home: Home) -> Home:
    """Return `home` with the charter that its peer will use at its next start. Nothing is written.

    That is the one that `next` names, if it `is_binding`; else the present one.
    """
    if not home.config.next or not is_binding(home, home.path / home.config.next):
        return home
    return replace(home, config=home.config.model_copy(update={"charter": home.config.next, "next": ""}))


def begin_next(home: Home) -> Home:
    """Write into `peer.toml` what `upcoming` returns, and return it.

    Raises:
        InvalidConfig: the file cannot be written.
    """
    following = upcoming(home)
    if following is home:
        return home
    return change_settings(home, {"charter": following.config.charter, "next": None})


def is_binding(home: Home, path: Path) -> bool:
    """Return whether the charter in this file takes the place of the present one for this member.

    All its members must have signed it. Beyond that, one of these must hold:

    1. this member has signed it from this folder;
    2. it lists this member with its present key;
    3. it keeps more than half of the present members, who can so remove this member against its will;
    4. this member has agreed to be removed, with `change --leave`.

    Otherwise one member could stop all peers, with a version that lists only keys which that member has made itself.
    """
    try:
        following = load_any_charter(path)
        if charter_faults(following):  # such as a missing signature
            return False
        recorded_digest = revealed(home).get((following.name, following.version))
        has_signed_here = recorded_digest == drawn_from(following)
        if has_signed_here:
            return True  # also with a new key, which the present charter does not have
        present = load_any_charter(home.charter_path)
    except InvalidConfig:
        return False
    stays_with_its_key = home.config.name in kept_keys(following, present)
    if stays_with_its_key:
        return True
    if has_majority(following, present):
        return True
    return path.with_name(LEAVING_FILE).exists()  # `change --leave` puts this file beside the charter.


def revealed(home: Home) -> dict[tuple[str, int], str]:
    """Read `REVEALED_FILE`: the digest of each charter that this member has signed, by federation and version.

    Raises:
        InvalidConfig: the record cannot be read.
    """
    path = home.path / REVEALED_FILE
    lines = read_text(path, "the record of revealed salts").splitlines() if has_record(path) else []
    try:
        return {(name, int(number)): digest for name, number, digest in map(str.split, lines)}
    except ValueError as error:
        raise InvalidConfig(f"{path}: not a record of revealed salts; restore it from your backup") from error
