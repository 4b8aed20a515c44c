"""Opens the folders of finished trials, and seats their members at the sites of a table."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable, quoted
from p2pfl.lab.settings.sites import Site
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
from p2pfl.node.disk.store import read_text
from p2pfl.node.disk.trial_files import RESULT_FILE
from p2pfl.trial.workload import MemberWork, Workload

Curves = dict[str, dict[int, float]]
"""For each metric, its finite values after each number of rounds from 1."""


@dataclass(frozen=True)
class StoredTrial:
    """A finished trial.

    Attributes:
        means: the federated metrics, as the mean over the members.
        shared: those over all members' examples; empty if the trial shared none.
        settling: the rounds of plain gossip that end a graph's job without a last sum. The last metrics follow them.
    """

    folder: Path
    charter: Charter
    workload: Workload
    means: Curves
    shared: Curves
    settling: int = 0

    @property
    def members(self) -> list[MemberWork]:
        """The members' work, in the order of the roster."""
        return [self.workload.members[name] for name in self.charter.names()]

    @property
    def rounds(self) -> int:
        """How many rounds have trained; fewer than the charter's after an early stop."""
        return min(self.charter.rounds, max(len(member.steps) for member in self.members))

    def seated(self, sites: Sequence[Site], table: Path) -> list[Site]:
        """Return each member's site, in the order of the roster.

        Members without names of their own take the sites in the order of the sites' names, as a real job's graph does.

        Raises:
            InvalidConfig: the table has other sites than the trial.
        """
        labels = [member.label for member in self.members]
        by_name = {site.name: site for site in sites}
        if by_name.keys() >= set(labels):
            return [by_name[label] for label in labels]
        if not all(label.removeprefix("peer-").isdecimal() for label in labels):
            missing = ", ".join(printable(label) for label in labels if label not in by_name)
            raise InvalidConfig(f"{table}: has no row for {missing} of {self.folder}; name the sites as the trial does")
        if len(sites) != len(labels):
            raise InvalidConfig(
                f"{self.folder}: has {len(labels)} peers, and {table} has {len(sites)} sites; run the trial with "
                f"--peers {len(sites)}, or give a row for each peer"
            )
        return [by_name[name] for name in sorted(by_name)]


def trial_folders(folder: Path) -> list[Path]:
    """Return the folder if it is a finished trial's, and else the trials in it, such as those of a series."""
    if _is_trial(folder):
        return [folder]
    return sorted(each.parent for each in folder.glob(f"*/{RESULT_FILE}") if _is_trial(each.parent))


def _is_trial(folder: Path) -> bool:
    return (folder / RESULT_FILE).is_file() and (folder / CHARTER_FILE).is_file()


def open_trials(folders: Sequence[Path]) -> list[StoredTrial]:
    """Open trials, and folders that hold some.

    Raises:
        InvalidConfig: a folder has no finished trial, or one that cannot be replayed.
    """
    found: dict[Path, Path] = {}
    for folder in folders:
        if not (trials := trial_folders(folder)):
            raise InvalidConfig(
                f"{folder}: has no finished trial; name the folder of a p2pfl run SCRIPT, or for a scenario use "
                "p2pfl simulate with --set sites=TABLE"
            )
        found |= {each.resolve(): each for each in trials}
    return [_open(folder) for folder in found.values()]


def _open(folder: Path) -> StoredTrial:
    path = folder / RESULT_FILE
    charter = load_charter(folder / CHARTER_FILE)
    try:
        values = json.loads(read_text(path, "the trial's result"))
        if "workload" not in values:
            raise InvalidConfig(f"{quoted(folder)}: trials up to p2pfl 0.9.0 lack their steps; run the trial again")
        stored = values["workload"]
        members = {name: MemberWork(**stored["members"][name]) for name in charter.names()}
        workload = Workload(int(stored["values"]), int(stored["halved_values"]), members)
        means = _curves(values["metrics"]["federated"])
        return StoredTrial(folder, charter, workload, means, _curves(values["shared"]), _settling(charter, values))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise InvalidConfig(f"{path}: is damaged, or belongs to another charter; run the trial again") from error


def _settling(charter: Charter, values: dict[str, Any]) -> int:
    if charter.has_last_sum or not values.get("graph"):
        return 0
    return max(0, max(map(int, values["graph"]["distances"]["federated"]["rounds"]), default=0) - charter.rounds)


def _curves(stored: dict[str, Any] | None) -> Curves:
    curves = {}
    for metric, figures in (stored or {}).items():
        points = zip(figures["rounds"], figures["values"], strict=True)
        curves[metric] = {int(rounds): float(value) for rounds, value in points if rounds and value is not None}
    return curves
