"""Loads the trained model of a run, and a member's data to measure it on, for the commands that use a model.

A *run* is one training, and each member's *peer* has left its own copy of the model in it. The *task* in the members'
signed agreement, the *charter*, builds the network and reads the data. *Held-out* examples are those kept for testing.
"""

# A script's model is exported without torch, which takes seconds to load.
# ruff: noqa: PLC0415

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from safetensors.numpy import load_file

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.metric_kinds import modes_of
from p2pfl.core.table_terms import TableTerms
from p2pfl.core.text import counted, printable
from p2pfl.gossip.consortium.results import ReportedModels
from p2pfl.learning.task import Data, LoopTask, Task, make_model, read_data
from p2pfl.node.disk.charter_check import CREATED_FOR, purpose_of
from p2pfl.node.disk.own_figures import read_figures
from p2pfl.node.disk.own_statistics import OWN_STATISTICS_OF
from p2pfl.node.disk.person_file import task_settings
from p2pfl.node.disk.run_files import BEST_FILE, FINETUNED_FILE, MODEL_FILE, OWN_BEST_FILE
from p2pfl.node.disk.shared_values import evaluations_in
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.jobs.training.better_model import AFTER_CUT_OFF, NO_BETTER_ROUND, is_untrained
from p2pfl.node.jobs.training.own_result import check_of
from p2pfl.node.jobs.training.participation import Figures
from p2pfl.node.jobs.training.result_fault import cut_off_in
from p2pfl.node.jobs.training.round_log import Facts, read_log
from p2pfl.node.jobs.training.unfinished import may_have_average, write_unfinished
from p2pfl.report.peer_run import PeerRun, task_of
from p2pfl.report.run_folder import Run, open_run

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True)
class MemberModel:
    """What is known about a member's model from a run.

    Attributes:
        run: the run.
        peer: the member.
        origin: the metadata of its file.
        is_finetuned: whether it is the member's fine-tuned model, and not the common one.
        stated: in a job, what each member has published at its end.
        reported: in a job, which members report which model.
    """

    run: Run
    peer: PeerRun
    _: KW_ONLY
    origin: Mapping[str, str] = field(default_factory=dict)
    is_finetuned: bool = False
    stated: Mapping[str, Figures] = field(default_factory=dict)
    reported: ReportedModels = field(default_factory=ReportedModels)


@dataclass(frozen=True)
class TrainedModel(MemberModel):
    """A member's model in torch.

    Attributes:
        task: the charter's task.
        model: the model, with its trained parameters.
    """

    task: Task
    model: "nn.Module"

    @property
    def table(self) -> TableTerms | None:
        """The columns of the table that the model reads; None if it reads something else."""
        terms = self.run.charter.task
        return terms.table if terms.source == "tabular" else None

    def data(self) -> Data:
        """Read the member's own examples; see `measurable_data`."""
        return measurable_data(self.run, self.peer, self.task)

    def class_names(self, count: int) -> tuple[str, ...]:
        """Return the names of the classes, or their numbers if the task does not name them."""
        return self.task.classes if len(self.task.classes) == count else tuple(map(str, range(count)))


def measurable_data(run: Run, peer: PeerRun, task: Task) -> Data:
    """Read a member's examples. The test set is that of the training, even if rows have since been added or moved.

    Raises:
        InvalidConfig: they are not on this machine or cannot be read, or no held-out row remains.
    """
    from p2pfl.node.jobs.training.kept_split import for_measuring

    home = peer.home
    return for_measuring(true_data(task, task_settings(home, run.charter)), home.run_path, run.charter, home.data)


def true_data(task: Task, settings: Mapping[str, object]) -> Data:
    """Read a member's examples with the true held-out targets. Training clips these to the charter's range.

    Raises:
        InvalidConfig: they cannot be read, or the training set or the test set is empty.
    """
    from p2pfl.learning.tasks.tabular import Tabular

    data = read_data(task.for_reports() if isinstance(task, Tabular) else task, settings)
    has_own_loop = isinstance(task, LoopTask)  # Such a task need not hand out its examples.
    if not has_own_loop and not (len(data.train) and len(data.test)):
        raise InvalidConfig(
            f"this member has {len(data.train)} usable examples for training and {len(data.test)} held out, and this "
            "needs some of both; check its dataset"
        )
    return data


def peers_named(run: Run, member: str | None) -> list[PeerRun]:
    """Return the member that `--member` names, or without that option all members of a run.

    Raises:
        InvalidConfig: there is no such member.
    """
    peers = [peer for peer in run.peers if member in (None, peer.name)]
    if not peers:
        raise InvalidConfig(f"{run.path}: has no member {member}; it has {', '.join(peer.name for peer in run.peers)}")
    return peers


def choose_peer(run: Run, member: str | None) -> PeerRun:
    """Return the member asked for, or the first that finished with a model.

    Raises:
        InvalidConfig: there is no such member, or it left no model.
    """
    candidates = peers_named(run, member)
    with_model = [peer for peer in candidates if peer.model is not None]
    if not with_model:
        ends = ", ".join(f"{peer.name} ({peer.outcome.kind})" for peer in candidates)
        advice = "let the run finish, or choose another run"
        if any(peer.outcome.kind != "running" and may_have_average(peer.home.run_path) for peer in candidates):
            advice += "; p2pfl export --unfinished takes its last average"
        elif all(peer.outcome.kind == "missing" for peer in candidates):
            advice += "; if it has ended, and this is an older backup, ask another member to export the model"
        raise InvalidConfig(f"{run.path}: has no trained model: {ends}; {advice}")
    # Prefer a model that is known to match the others' models, then one whose peer has finished, then the first.
    return max(with_model, key=lambda peer: (peer.outcome.agreed, peer.outcome.kind == "done"))


def find_model(run: Run, member: str | None, *, unfinished: bool) -> tuple[PeerRun, Path]:
    """Return the member and its model's file; see `load_trained`."""
    candidates = peers_named(run, member)
    if unfinished and all(peer.outcome.kind != "done" for peer in candidates):
        peer = max(candidates, key=lambda peer: peer.outcome.rounds)
        file = write_unfinished(peer.home)
    else:
        peer = choose_peer(run, member)
        file = peer.home.run_path / MODEL_FILE
    return peer, file


def load_trained(
    path: Path, member: str | None, *, finetuned: bool = False, unfinished: bool = False, best: bool = False
) -> TrainedModel:
    """Load a member's model, or its `finetuned` one, from the folder of a run, or from its own folder.

    `unfinished` takes the last average if no member has finished. `best` takes the best model on the held-out data.

    Raises:
        InvalidConfig: there is no such run, member or model.
    """
    from p2pfl.learning.vector import load_model

    run = open_run(path)
    peer, file = find_model(run, member, unfinished=unfinished)
    task = task_of(run.federation, peer.home)
    model = make_model(task)
    if not finetuned:
        trained = TrainedModel(run, peer, task, model, origin=load_model(file, model))
        return _with_best(trained, unfinished=unfinished) if best and not run.charter.is_evaluation else trained
    file = peer.home.run_path / FINETUNED_FILE
    origin = load_model(file, model) if file.exists() else {}
    if origin.get("charter") != run.charter.hash().hex():
        raise InvalidConfig(f"{run.path}: {peer.name} has no fine-tuned model under this charter; run p2pfl finetune")
    return TrainedModel(run, peer, task, model, origin=origin, is_finetuned=True)


def has_finetuned_network(trained: TrainedModel) -> bool:
    """Return whether the member has a fine-tuned network, unless that is known to be of another charter."""
    file = trained.peer.home.run_path / FINETUNED_FILE
    charter = trained.run.charter.hash().hex()
    return file.exists() and metadata_in(file).get("charter", charter) == charter


def _why_no_best(peer: PeerRun, path: Path) -> str:
    names = sorted({name for metrics in peer.evaluations().values() for name in metrics})
    if modes_of(names) or path.exists():
        return f"{path}: is missing or damaged"
    lack = f"evaluate returned only {printable(', '.join(names))}" if names else "nothing was evaluated"
    return (
        f"--best needs a held-out score or loss, and {lack}; in the next training, let evaluate= of p2pfl.join "
        'return {"accuracy": ...} or {"loss": ...}'
    )


def _with_best(trained: TrainedModel, *, unfinished: bool = False) -> TrainedModel:
    """Load the member's best model into `trained.model`, and return that with its origin.

    One that has followed a weight's cut at `averaging.clip` needs `unfinished`, as the result does.
    """
    from p2pfl.gossip.group.plan import GroupPlan
    from p2pfl.learning.vector import assign, flatten
    from p2pfl.node.jobs.training.global_models import KNOWN_GLOBAL, is_stored_global

    run = trained.peer.home.run_path
    path = run / BEST_FILE
    monitor = trained.run.charter.training.monitor
    if monitor and (cut_off_in(run) or ((check := check_of(read_figures(run))) and check.is_rejected)):
        path = run / OWN_BEST_FILE  # The best over all members is the refused result itself.
        monitor = None
    about = metadata_in(path)
    if not about and monitor is not None:
        raise InvalidConfig(f"{path}: is missing, as when no evaluation of {monitor} completed; export without --best")
    if not about:
        raise InvalidConfig(f"{_why_no_best(trained.peer, path)}; export without --best")
    charter = trained.run.charter
    if monitor is None and not is_stored_global(GroupPlan.for_peer(charter, charter.roster()[0]), about):
        raise InvalidConfig(f"{path}: an earlier release has kept a model that is not global; export without --best")
    if is_untrained(about, read_figures(run), charter):
        raise InvalidConfig(
            f"--best: {NO_BETTER_ROUND}, so there is no best one; compare the members' labels, inputs and learning "
            "rates, and train again"
        )
    if AFTER_CUT_OFF in about and not unfinished:
        raise InvalidConfig(f"{printable(about[AFTER_CUT_OFF])}; to use the result all the same, add --unfinished")
    vector = load_file(path)["model"]
    if vector.shape != flatten(trained.model).shape:
        raise InvalidConfig(f"{path}: does not fit this training's model; export without --best")
    assign(trained.model, vector)
    is_carried = about["charter"] != trained.run.charter.hash().hex()
    rounds = 0 if is_carried else int(about["rounds"])
    which = "of an earlier job or version" if is_carried else f"after {counted(rounds, 'round')}"
    warning = f"this is the model {which}, the best of those that this member evaluated; others may have another"
    header, log = read_log(path.parent)
    if KNOWN_GLOBAL not in about and header is not None and 0 < rounds < header.rounds:
        was_averaged = log.get(rounds - 1, Facts()).present >> header.members.index(header.member) & 1
        if not was_averaged:
            warning += "; it may hold local training of this member that was never averaged"
    origin = {"best_rounds": str(rounds), "warning": warning}
    is_judged = not is_carried and any(each.is_best and each.rounds == rounds for each in evaluations_in(path.parent))
    if monitor is not None and is_judged:
        warning = f"this is the best global model so far by {monitor}"
        origin = {"best_rounds": str(rounds), "monitor": monitor}
        if not rounds:
            origin["warning"] = f"this is the initial model, since no round has improved {monitor}"
    if "unfinished" in trained.origin:
        origin |= {"unfinished": "true", "rounds": trained.origin["rounds"], "warning": f"unfinished: {warning}"}
    return replace(trained, origin=origin)


def metadata_of(trained: MemberModel) -> dict[str, str]:
    """Return what an exported file says about its origin."""
    charter = trained.run.charter
    keys = ("contributors", "best_rounds", OWN_STATISTICS_OF)
    from_file = {key: trained.origin[key] for key in keys if key in trained.origin}
    if warning := trained.reported.amended(trained.origin.get("warning", "")):
        from_file["warning"] = warning
    if "unfinished" in trained.origin:
        from_file |= {"unfinished": "true", "rounds": trained.origin["rounds"]}
    return {
        "charter": charter.hash().hex(),
        "task": charter.task.source,
        "member": trained.peer.name,
        "rounds": str(trained.peer.outcome.rounds),
        **from_file,
    }


def file_metadata(trained: MemberModel) -> dict[str, str]:
    """Return `metadata_of` with a digest of the task and the model's size, to tell later which task a file is for."""
    charter = trained.run.charter
    return metadata_of(trained) | {CREATED_FOR: purpose_of(charter.task, charter.model.parameters)}
