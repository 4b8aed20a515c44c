"""Finds all names that a dataset has or has had, so that a second name for a file gets no fresh privacy budget.

The ledger knows only names; `ledger/datasets.json` ties each to the files that it has stood for.
"""

import hashlib
import json
import os

from p2pfl.core.config import DEFAULT_DATASET
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.store import KEY_MODE, read_bytes, write_atomic

DATASETS_FILE = "datasets.json"


def names_of(file: LedgerFile, dataset: str) -> set[str]:
    """Return a dataset's name, and all others that stand or have stood for one of its files.

    A *former* name is one that peer.toml no longer has. The search goes on through the files of former names, so no
    spending is lost if a dataset is renamed and gets a new file, in turns. For example, if "a" stood for file 1, "b"
    for the files 1 and 2, and now only "c" stands for file 2, then "c" has all three names.
    """
    files_of = _files_by_name(file)
    linked_files = files_of.get(dataset, set())
    names = {dataset, *(name for name, files in files_of.items() if linked_files & files)}
    unvisited_former_names = files_of.keys() - set(file.home.dataset_names())
    while linked_names := {name for name in unvisited_former_names if linked_files & files_of[name]}:
        names |= linked_names
        unvisited_former_names -= linked_names
        for name in linked_names:
            linked_files = linked_files | files_of[name]
    return names


def other_budgets(file: LedgerFile, dataset: str) -> list[Dataset]:
    """Return the other datasets of the same file that have a privacy budget."""
    home = file.home
    names = (names_of(file, dataset) & {*home.dataset_names()}) - {dataset}
    return [other for other in map(home.dataset, sorted(names)) if other.limits.epsilon is not None]


def remember_datasets(file: LedgerFile) -> None:
    """Write down the files for which the datasets' names stand now. Call it under the ledger's lock."""
    files_of = _files_by_name(file)
    if files_of != _remembered_files(file):
        content = json.dumps({name: sorted(digests) for name, digests in files_of.items()})
        write_atomic(file.folder / DATASETS_FILE, content.encode(), KEY_MODE)


def _files_by_name(file: LedgerFile) -> dict[str, set[str]]:
    """Return, for each name of a dataset, the digests of the files for which it stands or has stood."""
    files_of = _remembered_files(file)
    home = file.home
    settings = {DEFAULT_DATASET: home.data} | {name: home.dataset(name).data for name in home.config.datasets}
    for name, data in settings.items():
        if isinstance(path := data.get("path"), str):
            files_of.setdefault(name, set()).add(_digest_of(path, home))
    return files_of


def _digest_of(path: str, home: Home) -> str:
    """Return a hash of a file's location, which unlike a URL cannot show a password."""
    # A path is taken relative to the member's folder, so that it stays the same if that folder moves.
    place = path if "://" in path else os.path.relpath(os.path.realpath(path), os.path.realpath(home.path))
    return hashlib.sha256(os.fsencode(place)).hexdigest()


def _remembered_files(file: LedgerFile) -> dict[str, set[str]]:
    path = file.folder / DATASETS_FILE
    if not path.exists():
        return {}
    try:
        stored = json.loads(read_bytes(path, "the record of datasets"))
        return {name: set(digests) for name, digests in stored.items()}
    except (ValueError, TypeError, AttributeError) as error:
        raise InvalidConfig(f"{path}: is damaged; restore it from your backup") from error
