"""Stores which column names the persons of a training, so that it keeps its unit whatever `peer.toml` says later.

Steps that sample rows and steps that sample persons add up to no bound for either. Like the noisy count, the column is
stored before the upload log is created, without which a peer sends nothing.
"""

from typing import Any, Literal

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.dataset import PERSON, with_person
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.disk.run_owner import owner_of
from p2pfl.node.disk.store import has_record, make_folder, read_text, replace_durably
from p2pfl.node.disk.upload_log import UPLOAD_LOG_FILE
from p2pfl.node.disk.versions import earlier_runs

PERSON_FILE = "person-column"
"""In a peer's run folder: the column's name; empty for rows. Runs of release 0.3.0 have no such file."""
OF_SCRIPT = "persons="
"""Stands for the column if only a script names the persons."""


def person_of_run(home: Home, charter: Charter) -> str | None:
    """Return the column whose persons the training in `home.run_path` protects; None if it protects no persons.

    Raises:
        InvalidConfig: the file cannot be read, or a limit of the dataset is wrong.
    """
    if not charter.can_sample_persons:
        return None
    if not _has_begun(home):
        return home.dataset().person_column()
    file = home.run_path / PERSON_FILE
    if has_record(file):
        return read_text(file, "the column of persons") or None
    # Earlier releases sampled rows, and refused this key in `[data]`. A job's own `peer.toml` has it from the approval.
    person = home.data.get(PERSON)
    return person if isinstance(person, str) else None


def person_of_version(home: Home, digest: str) -> str | None:
    """Return the column by which the charter with this hash has sampled; None for rows, or if its run is gone."""
    for run in (home.run_path, *earlier_runs(home)):
        if owner_of(run) == digest and has_record(run / PERSON_FILE):
            return read_text(run / PERSON_FILE, "the column of persons") or None
    return None


def required_unit(home: Home, charter: Charter) -> Literal["row", "person"] | None:
    """Return what a script must sample under DP-SGD; None if it may choose. Raises as `person_of_run` does."""
    if person_of_run(home, charter) is not None:
        return "person"
    return "row" if _has_begun(home) else None


def task_settings(home: Home, charter: Charter) -> dict[str, Any]:
    """Return `home.data` as the task of a training gets it: with the column of `person_of_run`."""
    return with_person(home.data, person_of_run(home, charter)) if charter.can_sample_persons else home.data


def keep_person(home: Home, charter: Charter, *, has_persons: bool) -> None:
    """Store the column of a training that begins. The caller must hold the lock of the run folder.

    Raises:
        InvalidConfig: another process has begun meanwhile, and the caller's data, which `has_persons`, does not fit.
        StoreFailed: the column cannot be written.
    """
    if not charter.can_sample_persons:
        return
    person = person_of_run(home, charter)
    if has_persons and charter.is_private_script and not _has_begun(home):
        person = person or OF_SCRIPT
    if has_persons != (person is not None):
        raise InvalidConfig(f"{home.run_path}: another process began this training meanwhile; start the peer again")
    if not _has_begun(home):
        make_folder(home.run_path)
        replace_durably(home.run_path / PERSON_FILE, [(person or "").encode()])


def _has_begun(home: Home) -> bool:
    return has_record(home.run_path / STATE_FOLDER / UPLOAD_LOG_FILE)
