"""The model that a member trains on its own data alone, to compare the common one with."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from safetensors import SafetensorError, safe_open
from torch import nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.baselines import alone_models
from p2pfl.learning.task import make_model, read_data
from p2pfl.learning.vector import assign, flatten, load_model, save_model
from p2pfl.node.disk.person_file import task_settings
from p2pfl.node.disk.store import privately
from p2pfl.node.jobs.training.kept_split import for_training
from p2pfl.report.baselines import initial_model, measure, training_of
from p2pfl.report.peer_run import PeerRun, task_of
from p2pfl.report.run_folder import open_run
from p2pfl.report.trained_model import TrainedModel, peers_named

OWN_MODEL_FILE = "alone.safetensors"
"""In a member's run folder."""


@dataclass(frozen=True)
class OwnModel:
    """A model that a member trained alone: its file, its metrics on held-out examples, and the number of rounds."""

    member: str
    path: Path
    metrics: dict[str, float]
    rounds: int


def train_own(path: Path, member: str | None, watch: Callable[[int, int], None]) -> OwnModel:
    """Train a member's own model for the rounds of all versions of the charter, and save it in the run folder.

    Args:
        path: the member's folder, or the folder of a run.
        member: whose data to train on; by default the first member's.
        watch: is called with the number of rounds that are done, and of all.

    Raises:
        InvalidConfig: there is no such member, its data cannot be read, or the file cannot be written.
        RoundFailed: training diverges.
    """
    run = open_run(path)
    peer = peers_named(run, member)[0]
    task = task_of(run.federation, peer.home)
    rounds = run.all_rounds
    # With the common model's split, so that both can be measured on the same rows.
    settings = task_settings(peer.home, run.charter)
    data = for_training(read_data(task, settings), peer.home.run_path, run.charter, settings)
    model = initial_model(run, peer)
    initial = flatten(model)
    vector = initial
    for done, latest in enumerate(alone_models(task, data, initial, rounds, training_of(run, peer)), 1):
        vector = latest
        watch(done, rounds)
    assign(model, vector)
    output = _file(peer)
    with privately():
        peer.home.run_path.mkdir(parents=True, exist_ok=True)
        save_model(output, model, {"charter": run.charter.hash().hex(), "member": peer.name, "rounds": str(rounds)})
    return OwnModel(peer.name, output, measure(run, peer, data, vector), rounds)


def load_own_model(trained: TrainedModel) -> nn.Module | None:
    """Return the model that the member trained alone under the same charter; None if there is none.

    Raises:
        InvalidConfig: the file is damaged.
    """
    path = _file(trained.peer)
    if not path.exists():
        return None
    try:
        with safe_open(path, "numpy") as file:
            charter = (file.metadata() or {}).get("charter")
    except (OSError, SafetensorError) as error:
        raise InvalidConfig(f"{path}: not a readable safetensors file; run p2pfl alone again") from error
    if charter != trained.run.charter.hash().hex():
        return None
    model = make_model(trained.task)
    load_model(path, model)
    return model


def _file(peer: PeerRun) -> Path:
    return peer.home.run_path / OWN_MODEL_FILE
