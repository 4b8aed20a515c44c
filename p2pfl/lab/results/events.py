"""Writes the curves of a simulated run as event files for TensorBoard, in one folder for each seed.

They are written from the run's stored results, so they can be added to older runs as well.
"""

import math
import shutil
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.results.runs import Run
from p2pfl.report.trackers import event_writer

EVENTS_FOLDER = "tensorboard"
_PLACES = ("seed", "round")


def write_events(run: Run) -> list[Path]:
    """Write a run's event files. Return their folders, one for each seed.

    There is a scalar for each column of `Run.frame` and each round, at the modelled time since the run began.

    Raises:
        InvalidConfig: tensorboardX is not installed, or the run has no folder.
    """
    writer_of = event_writer()
    if run.path is None:
        raise InvalidConfig("this run has no folder; give simulate one")
    home = run.path / EVENTS_FOLDER
    if home.exists():
        shutil.rmtree(home)
    folders = []
    for seed, rows in run.frame.groupby("seed"):
        folders.append(home / f"seed-{seed}")
        with writer_of(str(folders[-1])) as writer:
            for row in rows.to_dict("records"):
                for name, value in row.items():
                    if name not in _PLACES and math.isfinite(value):
                        writer.add_scalar(name, value, int(row["round"]), walltime=row["modelled_seconds"])
    return folders
