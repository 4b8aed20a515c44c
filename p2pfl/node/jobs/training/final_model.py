"""Chooses and saves the model with which a member ends a training. `run.py` calls it once the protocol has ended.

That is usually the last model. If an earlier one did much better on the member's held-out data, that one is saved
instead; `best_average.py` decides. The file's metadata says which members have contributed to the model.
"""

from p2pfl.core.trace import Evaluated
from p2pfl.learning.task import make_model
from p2pfl.learning.vector import assign, save_model, share_the_rest
from p2pfl.node.disk.run_files import MODEL_FILE
from p2pfl.node.jobs.training.best_average import Chosen, OwnBest
from p2pfl.node.jobs.training.contributors import Contributors
from p2pfl.node.jobs.training.latest_model import LatestModel
from p2pfl.node.jobs.training.recorder import Recorder
from p2pfl.node.jobs.training.setup import Peer


def choose_model(peer: Peer, latest: LatestModel, best: OwnBest, recorder: Recorder, *, is_done: bool) -> Chosen:
    """Return the model to end with, and record its metrics. `is_done` says whether all rounds were made."""
    metrics = peer.trainer.evaluate(latest.vector)
    chosen = best.choose(latest.vector, metrics.get("loss"), is_done=is_done)
    if chosen.earlier is not None:  # The model of an earlier round replaces the last one.
        metrics = peer.trainer.evaluate(chosen.model)
    recorder.record(Evaluated(latest.rounds, metrics))
    return chosen


def save_chosen(peer: Peer, chosen: Chosen, rounds: int, contributors: Contributors, warning: str) -> None:
    """Write the chosen model into the run folder, after a training of so many rounds. `warning` may be empty."""
    # A new model, because a thread may still train the trainer's.
    model = make_model(peer.federation.task.task)
    share_the_rest(peer.trainer.model, model)
    assign(model, chosen.model)
    metadata = {"charter": peer.plan.charter.hex(), "member": peer.started.member, "rounds": str(rounds)}
    rounds_in_model = rounds if chosen.earlier is None else chosen.earlier
    metadata["contributors"] = ",".join(contributors.before(rounds_in_model))
    if warning:
        metadata["warning"] = warning
    if chosen.earlier is not None:
        metadata["best_rounds"] = str(chosen.earlier)
    save_model(peer.home.run_path / MODEL_FILE, model, metadata)
