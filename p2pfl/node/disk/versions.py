"""The earlier versions of a member's charter, and the runs under them."""

import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.charter_file import CHARTER_FILE, files_of, load_any_charter
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_owner import owner_of
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.disk.store import make_folder


def keep_charter(home: Home) -> None:
    """Copy the present charter with its files into the member's folder, if it is elsewhere: its run still needs it.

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
            with suppress(OSError):  # the run of this charter reports it
                shutil.copy(source / name, folder / name)
        shutil.copy(home.charter_path, folder / CHARTER_FILE)


def earlier_runs(home: Home) -> list[Path]:
    """Return this member's run folders under other charters than the present one, the oldest first."""
    base = home.path / home.config.run
    runs = [base, *sorted(base.parent.glob(f"{base.name}-[0-9]*"), key=lambda run: (len(run.name), run.name))]
    return [run for run in runs if run != home.run_path and owner_of(run)]


def home_of_run(home: Home, run: Path) -> Home | None:
    """Return the member as it was when its peer ran in this folder; None if the charter of that time is not found."""
    digest = owner_of(run)
    # Release 0.1 kept no copy of a charter that lay beside the member's folder.
    for pattern in (f"*/{CHARTER_FILE}", CHARTER_FILE, f"../{CHARTER_FILE}", f"../*/{CHARTER_FILE}"):
        for path in home.path.glob(pattern):
            with suppress(InvalidConfig):
                charter = load_any_charter(path)
                if charter.hash().hex() == digest and len(charter.signatures) == len(charter.members):
                    settings = {"charter": str(path.relative_to(home.path)), "next": ""}
                    return replace(home, config=home.config.model_copy(update=settings), run=run)
    return None


def runs_before(home: Home, charter: Charter) -> list[tuple[Path, Home | None]]:
    """Return the runs whose model a charter goes on with, the oldest first, each with its `home_of_run`."""
    # A charter goes on with a model if it says so, or if its initial model has been trained for some rounds.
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
