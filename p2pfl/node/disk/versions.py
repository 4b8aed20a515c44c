"""Finds the earlier versions of a member's charter, and the trainings that ran under them."""

import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.charter.signing import charter_faults
from p2pfl.node.disk.charter_file import CHARTER_FILE, code_files, files_of, load_any_charter
from p2pfl.node.disk.home import Home, change_settings
from p2pfl.node.disk.run_owner import owner_of
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.disk.store import make_folder, read_bytes, sha256_of, write_atomic


def keep_charter(home: Home) -> Path:
    """Copy the present charter with its files into the member's folder, if it is elsewhere; return its path there.

    Raises:
        P2pflError: the charter cannot be read, or its copy cannot be written.
    """
    charter = load_any_charter(home.charter_path)
    source = home.charter_path.parent
    is_in_member_folder = source.resolve().parent == home.path.resolve()
    if not is_in_member_folder:
        folder = home.path / f"charter-{charter.version}-{charter.hash().hex()[:8]}"
        make_folder(folder)
        for name in files_of(charter):
            with suppress(OSError):  # Whoever needs a missing file later reports it.
                shutil.copy(source / name, folder / name)
        write_atomic(folder / CHARTER_FILE, read_bytes(home.charter_path, "the charter"))
        return folder / CHARTER_FILE
    return home.charter_path


def with_charter_inside(home: Home) -> Home:
    """Let `peer.toml` name a copy of the charter in force inside the member's folder, so that a backup has it.

    Raises:
        P2pflError: the charter cannot be read, or a file cannot be written.
    """
    if home.charter_path.resolve().is_relative_to(home.path.resolve()):
        return home
    charter = load_any_charter(home.charter_path)
    may_read_files_beside_it = isinstance(charter, Charter) and code_files(charter)
    if may_read_files_beside_it or charter_faults(charter):
        return home
    copy = keep_charter(home)
    for name, sha256 in files_of(charter).items():
        file = copy.parent / name
        if not file.exists() or sha256_of(file, "a file of the charter") != sha256:
            return home  # Whoever needs the file reports that, and the operator mends the original.
    return change_settings(home, {"charter": str(copy.relative_to(home.path))})


def earlier_runs(home: Home) -> list[Path]:
    """Return this member's run folders under other charters than the present one, the oldest first."""
    base = home.path / home.config.run
    numbered = base.parent.glob(f"{base.name}-[0-9]*")
    runs = [base, *sorted(numbered, key=lambda run: (len(run.name), run.name))]  # run-9 comes before run-10.
    return [run for run in runs if run != home.run_path and owner_of(run)]


def home_of_run(home: Home, run: Path) -> Home | None:
    """Return `home` with its settings pointing to an earlier run and that run's charter; None if that is lost."""
    charter_hash = owner_of(run)
    # The parent folder is searched too, because release 0.1 did not copy charters into the member's folder.
    for pattern in (f"*/{CHARTER_FILE}", CHARTER_FILE, f"../{CHARTER_FILE}", f"../*/{CHARTER_FILE}"):
        for path in home.path.glob(pattern):
            with suppress(InvalidConfig):
                charter = load_any_charter(path)
                is_signed_by_all = len(charter.signatures) == len(charter.members)
                if charter.hash().hex() == charter_hash and is_signed_by_all:
                    settings = {"charter": str(path.relative_to(home.path)), "next": ""}
                    return replace(home, config=home.config.model_copy(update=settings), run=run)
    return None


def runs_before(home: Home, charter: Charter) -> list[tuple[Path, Home | None]]:
    """Return the earlier runs whose training a charter continues, the oldest first, each with its `home_of_run`."""
    # A charter continues a training if it says so, or if its initial model's metadata records trained rounds.
    if charter.continues is None and "rounds" not in metadata_in(home.charter_path.parent / charter.model.file):
        return []
    runs = []
    for run in earlier_runs(home):
        before = home_of_run(home, run)
        if before is None or _is_earlier_version(load_any_charter(before.charter_path), charter):
            runs.append((run, before))
    return runs


def _is_earlier_version(other: BaseCharter, charter: Charter) -> bool:
    """Return whether another charter has the same task and a lower version."""
    return isinstance(other, Charter) and other.task == charter.task and other.version < charter.version
