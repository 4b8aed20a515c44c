"""`open_model` finds the model that a command's RUN, `--job` and `--member` name."""

# Each kind of model is imported only when it is opened: that of a training loads torch, which takes seconds.
# ruff: noqa: PLC0415

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.node.jobs.kind import Family, family_of, kind_of_family

if TYPE_CHECKING:
    from p2pfl.models.model import Model
    from p2pfl.node.consortium.client import JobHandle
    from p2pfl.report.run_folder import Run
    from p2pfl.report.trained_model import TrainedModel


def open_model(
    run: Path,
    job: "JobHandle | None",
    member: str | None = None,
    *,
    finetuned: bool = False,
    unfinished: bool = False,
    best: bool = False,
    own_statistics: bool | None = False,
) -> "Model":
    """Return the model of a job, or else the one in `run`.

    Args:
        run: the folder of a run, of a member or of a study's answer, or the `.json` file of a study's model.
        job: a job of the member in `run`, or None.
        member: whose model of a training; by default that of the first member that finished.
        finetuned: take a training's personalized or fine-tuned model, and not the global one.
        unfinished: take the last average of a training that did not finish, unless `finetuned` is given.
        best: take the model of a training that was best on the member's held-out data.
        own_statistics: give a training's model the member's own running statistics of batch norm. With None,
            refuse a model that the member's script has validated with those.

    Raises:
        InvalidConfig: there is no such model, or an option is given for what is no training.
    """
    family = _family(run, job)
    if family is Family.TRAINING:
        from p2pfl.models.own_statistics import verify_is_unambiguous, with_own_statistics
        from p2pfl.report.trained_model import has_finetuned_network, load_trained

        unfinished = unfinished and not finetuned  # Only a final model is personalized or fine-tuned.
        folder = training_folder(run, job, unfinished=unfinished)
        trained = load_trained(folder, member, unfinished=unfinished, best=best)
        # A network that was fine-tuned on request comes before the personalized model, which is made unasked.
        if finetuned and (trained.table is None or has_finetuned_network(trained)):
            del trained  # A large model should not be in memory twice.
            trained = load_trained(folder, member, finetuned=True)
        if own_statistics is None:
            verify_is_unambiguous(trained)
        elif own_statistics:
            trained = with_own_statistics(trained, is_last=not best)
        if job is not None:
            trained = replace(trained, stated=job.figures(), reported=job.reported_models())
        return _open_training(trained, finetuned=finetuned, is_last=not (unfinished or best))
    options = {"--member": member, "--finetuned": finetuned, "--unfinished": unfinished, "--best": best}
    options["--own-statistics"] = bool(own_statistics)
    if option := next((name for name, value in options.items() if value), None):
        raise InvalidConfig(f"{option} applies only to a training job, and this is a {family.value}; leave it out")
    model: Model = kind_of_family(family).open_model(run if job is None else job.finished())
    return model


def warning_about(model: "Model") -> str:
    """Return a warning if this is a global model that is clearly worse than the member's own; else nothing."""
    from p2pfl.models.model import TableModelAdapter

    return model.warning if isinstance(model, TableModelAdapter) else ""


def is_study(run: Path, job: "JobHandle | None") -> bool:
    """Return whether a job, or else the folder `run`, is that of a study."""
    return _family(run, job) is Family.STUDY


def was_stopped(run: Path, member: str | None) -> bool:
    """Return whether a folder has a training that was stopped early. Its model file may then hold local steps."""
    if _family_of_files(run) is not Family.TRAINING:
        return False
    from p2pfl.report.run_folder import open_run
    from p2pfl.report.trained_model import choose_peer

    return choose_peer(open_run(run), member).outcome.kind == "stopped"


def verify_usable(
    run: Path, job: "JobHandle | None", member: str | None, *, finetuned: bool, unfinished: bool, best: bool
) -> Mistake | None:
    """Raise `InvalidConfig` if the options name a result that must not be deployed, or a model made from it.

    Returns:
        With `finetuned`, why the member's data rejects the global model, if it does. The caller must then pass the
        model that it uses to `checked_warning`.
    """
    if finetuned and best:
        raise InvalidConfig("--finetuned is for a final model; remove it, or --best")
    if unfinished or best or _family(run, job) is not Family.TRAINING:
        return None
    from p2pfl.node.jobs.training.result_fault import WORSE, result_fault
    from p2pfl.report.run_folder import open_run
    from p2pfl.report.trained_model import choose_peer

    opened = open_run(training_folder(run, job))
    fault = result_fault(choose_peer(opened, member).home.run_path, opened.charter)
    if fault is None or (finetuned and fault.kind == WORSE.kind and not opened.charter.is_script):
        return fault
    raise InvalidConfig(f"{fault.text}; to use the result all the same, add --unfinished")


def open_for_use(
    run: Path,
    job: "JobHandle | None",
    member: str | None,
    warn: Callable[[str], None],
    *,
    finetuned: bool,
    unfinished: bool,
    best: bool,
) -> "Model":
    """Do `open_model` for predictions, and `warn` of the model. It refuses what `verify_usable` does."""
    fault = verify_usable(run, job, member, finetuned=finetuned, unfinished=unfinished, best=best)
    model = open_model(run, job, member, finetuned=finetuned, unfinished=unfinished, best=best)
    if warning := checked_warning(model, fault):
        warn(warning)
    return model


def checked_warning(model: "Model", fault: Mistake | None, *, as_network: bool = False) -> str:
    """Return the warning for a model's user, given what `verify_usable` has returned. Raises as `judge_finetuned`."""
    if fault is None:
        return warning_about(model)
    from p2pfl.models.rejected import judge_finetuned

    return judge_finetuned(model, fault, as_network=as_network)


def script_run(run: Path, job: "JobHandle | None", *, unfinished: bool) -> "Run | None":
    """Return the training of a job, or else that in `run`, if its members have trained with scripts."""
    if _family(run, job) is not Family.TRAINING:
        return None
    from p2pfl.report.run_folder import open_run

    opened = open_run(training_folder(run, job, unfinished=unfinished))
    return opened if opened.charter.is_script else None


def training_folder(run: Path, job: "JobHandle | None", *, unfinished: bool = False) -> Path:
    """Return the folder of a training: that of `job`, or without a job `run` itself.

    Raises:
        P2pflError: the job is no training, or has no result at this member.
    """
    if job is None:
        return run
    if family_of(job.kind) is not Family.TRAINING:
        raise InvalidConfig(f"job {job.id[:8]} is of the kind {job.kind}; this command needs a training job")
    from p2pfl.node.jobs.training.job import home_of

    failed = job.unfinished() if unfinished else None
    return home_of(failed or job.finished()).path


def _family(run: Path, job: "JobHandle | None") -> Family:
    if job is None:
        return _family_of_files(run)
    family = family_of(job.kind)
    if family is None:
        raise InvalidConfig(
            f"job {job.id[:8]} is of the kind {job.kind}, and has no model; `p2pfl jobs` shows its result"
        )
    return family


def _family_of_files(run: Path) -> Family:
    has_answer = (run / "answer.json").is_file() or (run / "model.json").is_file()
    is_member = (run / "peer.toml").exists()  # A member may have exported a model.json into its own folder.
    is_result_folder = has_answer and not is_member
    if is_result_folder and (run / "common.csv").is_file():  # Only a vertical job writes this list of common ids.
        raise InvalidConfig(
            f"{run}: holds one member's part of a vertical model, which needs the partners' peers; name a member's "
            "folder and --job"
        )
    return Family.STUDY if run.suffix == ".json" or is_result_folder else Family.TRAINING


def _open_training(trained: "TrainedModel", *, finetuned: bool, is_last: bool) -> "Model":
    from p2pfl.models.model import TableModelAdapter
    from p2pfl.models.personal.table_models import GlobalModel
    from p2pfl.models.task_model import TaskModel
    from p2pfl.node.disk.model_comparison import read_comparison

    if trained.table is None:
        return TaskModel(trained)
    network = GlobalModel(trained, trained.table)
    if finetuned:
        return TableModelAdapter(network if trained.is_finetuned else network.personalized())
    comparison = read_comparison(trained.peer.home.run_path) if is_last else None
    return TableModelAdapter(network, "" if comparison is None else comparison.warning_about_global)
