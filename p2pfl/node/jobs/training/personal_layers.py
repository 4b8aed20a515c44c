"""Takes a member's personal layers along into a job that continues another.

They never leave the member, but they shape its uploads. So only tensors that are personal in both jobs go on, only on
the same dataset, and never into a job with DP, whose epsilon would not cover what they have learned.
"""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from p2pfl.core.charter import Charter
from p2pfl.core.errors import P2pflError
from p2pfl.crypto.keyring import Signer
from p2pfl.learning.tensors.tensor_names import is_within
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import FIRST_LAYERS_FILE, LAST_LAYERS_FILE, MODEL_FILE, RUN_FOLDER, STATE_FOLDER
from p2pfl.node.disk.run_owner import has_finished
from p2pfl.node.disk.start_file import first_file, metadata_in, write_over
from p2pfl.node.disk.state_file import checkpoint_paths
from p2pfl.node.disk.store import privately, replace_durably
from p2pfl.node.disk.tensor_file import file_of_tensors, open_tensors, tensors_in
from p2pfl.node.disk.warnings_file import add_warning
from p2pfl.node.jobs.kind import OwnJob

UNTRAINED = "this member's personal layers begin untrained"
_LOST = f"{UNTRAINED}; it has none from an earlier job, or has cleaned that job"


class Origin(NamedTuple):
    """The job whose personal layers go on, if any; and a warning if some do not."""

    job: OwnJob[Charter] | None = None
    warning: str = ""


def personal_names(charter: Charter, model: Path) -> set[str]:
    """Return the names of the tensors in a file that are personal under a charter."""
    parts = charter.training.traits.personal
    return {name for name in tensors_in(model) if any(is_within(name, part) for part in parts)}


def checkpoint_round(run: Path) -> int:
    """Return the round of a run's newest checkpoint; 0 if there is none."""
    state = run / STATE_FOLDER
    return max((number for number, _ in checkpoint_paths(state)), default=0) if state.is_dir() else 0


def origin_of(job: OwnJob[Charter]) -> Origin:
    """Return where a job's personal layers come from. Jobs of which this member has no model are passed over."""
    if job.continues is None:
        return Origin()
    initial = job.files / job.charter.model.file
    personal = personal_names(job.charter, initial)
    for earlier in job.continued():
        before = personal_names(earlier.charter, initial)
        if not before:  # All layers were shared, and so are trained in the initial model.
            return Origin()
        if job.charter.privacy is not None:
            return Origin(warning=f"{UNTRAINED}; this job's epsilon would not cover what they have learned")
        if earlier.dataset.name != job.dataset.name:
            return Origin(warning=f"{UNTRAINED}; they were trained on the dataset {earlier.dataset.name}")
        run = earlier.folder / RUN_FOLDER
        if not (checkpoint_round(run) or _saved_layers(run, earlier.charter)):
            continue
        if now_shared := before - personal:
            return Origin(earlier, f"layers that are no longer personal begin untrained, such as {min(now_shared)}")
        if earlier.id != job.continues:
            return Origin(earlier, f"this member's personal layers are those of the older job {earlier.id[:8]}")
        return Origin(earlier)
    return Origin(warning=_LOST if personal else "")


def carry_layers(job: OwnJob[Charter], earlier: Home, signer: Signer | None) -> None:
    """Write `FIRST_LAYERS_FILE` from the run of the job's `Origin`."""
    run = job.folder / RUN_FOLDER
    if (source := last_layers(earlier, signer)) is None:
        add_warning(run, _LOST)
        return
    before = load_charter(earlier.charter_path)
    if _has_newer_checkpoint(earlier.run_path, before, source):
        add_warning(run, "the earlier job's last checkpoint cannot be read, so the personal layers are older ones")
    names = personal_names(job.charter, source) & personal_names(before, source)
    with privately(), open_tensors(source) as (file, stored):
        tensors = {name: (file, stored[name]) for name in sorted(names, key=lambda name: stored[name].start)}
        replace_durably(run / FIRST_LAYERS_FILE, file_of_tensors(tensors, {}))


def last_layers(home: Home, signer: Signer | None) -> Path | None:
    """Return a file with the newest personal layers of a run that has ended; None if they are the initial ones.

    A peer that has failed or was killed has them only in its checkpoints.
    """
    run = home.run_path
    charter = load_charter(home.charter_path)
    saved = _saved_layers(run, charter)
    if not _has_newer_checkpoint(run, charter, saved):
        return saved
    from p2pfl.node.jobs.training.last_average import write_layers_from_state  # noqa: PLC0415 - loads torch
    from p2pfl.node.jobs.training.setup import Peer  # noqa: PLC0415 - loads torch

    with suppress(P2pflError), privately():  # It needs the run's dataset, which may be gone.
        write_layers_from_state(Peer.prepare(home, signer=signer, trains=False))
    return _saved_layers(run, charter)


def put_layers(charter: Charter, layers: Path, model: Path) -> None:
    """Replace the personal tensors in the file `model` by those in the file `layers`."""
    with privately():
        write_over(model, layers, model, metadata_in(model), only=personal_names(charter, model))


def _saved_layers(run: Path, charter: Charter) -> Path | None:
    # A fetched result has the initial model's layers and metadata, unless this peer had saved a model.
    paths = (run / MODEL_FILE, run / LAST_LAYERS_FILE)
    saved = [path for path in paths if metadata_in(path).get("charter") == charter.hash().hex()]
    return max(saved, key=_rounds_in, default=first_file(run, FIRST_LAYERS_FILE))


def _has_newer_checkpoint(run: Path, charter: Charter, saved: Path | None) -> bool:
    return not has_finished(run, charter) and checkpoint_round(run) > (_rounds_in(saved) if saved else 0)


def _rounds_in(path: Path) -> int:
    return int(metadata_in(path).get("rounds", 0))
