"""What one copy of a script does in a trial, and how it talks with `p2pfl run`: through files in its own folder."""

import json
import os
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

from p2pfl.script.workers import is_repeating

TRIAL = "P2PFL_TRIAL"
"""The environment variable with a copy's `Role`, as JSON."""
OUTPUT = "P2PFL_OUTPUT"
"""The environment variable with `federation.output`, for a script that needs it before `join`."""
ALONE = "P2PFL_ALONE"
"""The environment variable with the folder of `p2pfl run --alone`, in which a script has an output but no role."""
SERIES_OUTPUT = "P2PFL_SERIES_OUTPUT"
"""The environment variable with the folder for the files of one job in a series."""
FOLDER = "P2PFL_FOLDER"
JOB = "P2PFL_JOB"
"""The environment variables in which `p2pfl run --config` names the member's folder and the job."""
CODE = "P2PFL_CODE"
PACK = "P2PFL_PACK"
"""The environment variables with the folder in which a carried script's files run, and with the file that has them."""
YES = "P2PFL_YES"
"""The environment variable that is 1 if a script may send its values to a survey without asking."""
EVENTS_FILE = "events.jsonl"
POLL_SECONDS = 0.01

Mode = Literal["local-only", "federated", "centralized"]
Gate = Literal["sum", "join", "named", "train", "leave"]
"""Where a copy waits for its turn: in `secure_sum`, at both ends of `join`, after its first evaluation, and after its
last round."""


@dataclass(frozen=True)
class Role:
    """One copy's part in a trial.

    Attributes:
        trial: the trial's folder, as an absolute path.
        index: the number of its partition, from 0.
        alpha: the Dirichlet concentration that the user has asked for, if any.
        launcher: the id of the process with which the copy must end.
        site: with `--sites`, the name of the site whose data it loads.
        is_private: whether the trial has DP-SGD.
        omits_noise: whether it shows what DP-SGD costs: in a second federation, or as the baseline without DP.
        began: when the trial began, in seconds since the epoch.
        describes: whether it is the first site's second copy, which describes the job with the union of all sites'
            lists, and does not train.
    """

    trial: str
    mode: Mode
    index: int
    peers: int
    alpha: float | None
    seed: int
    launcher: int
    site: str = ""
    shares_metrics: bool = False
    is_private: bool = False
    omits_noise: bool = False
    began: float = 0.0
    describes: bool = False

    @property
    def is_site_alone(self) -> bool:
        """Whether it is a site's baseline, which has its own categories and classes."""
        return bool(self.site) and self.mode == "local-only" and not self.describes

    @property
    def omits_dp(self) -> bool:
        """Whether it is the centralized baseline with neither clipping nor noise."""
        return self.omits_noise and self.mode == "centralized"

    @property
    def name(self) -> str:
        """The copy's name in messages and paths."""
        if self.omits_dp:
            return "without-dp"
        if self.describes:
            return "union"
        return self.mode if self.mode == "centralized" else f"{self.mode}-{self.site or self.index}"

    @property
    def peer(self) -> str:
        """The name of a federated copy's peer."""
        return self.site or f"peer-{self.index}"

    @property
    def is_first(self) -> bool:
        """Whether the trial begins with this copy, and takes the initial weights from it."""
        if self.site:
            return self.mode == "local-only" and self.index == 0
        return self.mode == "centralized" and not self.omits_dp

    @property
    def folder(self) -> Path:
        """The folder with the copy's log, events and output."""
        return Path(self.trial, self.name)

    @property
    def output(self) -> Path:
        """The folder for what the script writes."""
        return self.folder / "output"

    def environment(self) -> dict[str, str]:
        """Return the environment variables that give a process this role."""
        return {TRIAL: json.dumps(asdict(self)), OUTPUT: str(self.output)}

    def tell(self, event: str, **values: Any) -> None:
        """Report an event to the launcher, unless a worker only repeats it."""
        if is_repeating():
            return
        with (self.folder / EVENTS_FILE).open("a") as file:
            file.write(json.dumps({"event": event, **values}) + "\n")

    def wait_at(self, gate: Gate) -> None:
        """Report the arrival at a gate, and return when the launcher has opened it."""
        self.tell("arrived", gate=gate)
        while not self.is_open(gate):
            time.sleep(POLL_SECONDS)

    def open(self, gate: Gate) -> None:
        """Let the copy pass a gate from now on."""
        (self.folder / f".{gate}").touch()

    def is_open(self, gate: Gate) -> bool:
        """Return whether the copy may pass a gate. A worker repeats the script's beginning, when none was open."""
        return not is_repeating() and (self.folder / f".{gate}").exists()

    def opened_at(self, gate: Gate) -> int:
        """Return when an open gate was opened, in nanoseconds by the file system's clock."""
        return (self.folder / f".{gate}").stat().st_mtime_ns


def own_output() -> Path | None:
    """Return the folder that keeps the files of a trial's copy, `--alone` or a series' job apart; else None."""
    if (role := own_role()) is not None:
        return role.output
    if SERIES_OUTPUT in os.environ:
        return Path(os.environ[SERIES_OUTPUT])
    return Path(os.environ[OUTPUT]) if ALONE in os.environ else None


def trial_output() -> Path | None:
    """Return the folder of a trial's copy or of `--alone`, whose checkpoints would overwrite others'; else None."""
    return own_output() if is_rehearsal() else None


def is_rehearsal() -> bool:
    """Return whether this process is a trial's copy or trains `--alone`, so that no other member notices it."""
    return TRIAL in os.environ or ALONE in os.environ


def own_role() -> Role | None:
    """Return this process's role; None outside a trial."""
    text = os.environ.get(TRIAL)
    return Role(**json.loads(text)) if text else None
