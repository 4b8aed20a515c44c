"""Makes a member's own models after a training on a table, and stores them with their comparison in its run folder."""

from dataclasses import dataclass, replace
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.metrics import evaluation_of, regression_errors
from p2pfl.models.personal.blend import Blend
from p2pfl.models.personal.comparing import fit_twice, personalize
from p2pfl.models.personal.files import LOCAL_ONLY_FILE, PERSONALIZED_FILE, StoredModel, write_model
from p2pfl.models.personal.own_rows import OwnRows, read_own_rows
from p2pfl.models.personal.rows import Rows
from p2pfl.models.personal.table_models import GlobalModel
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.disk.model_comparison import Comparison, global_model_digest, write_comparison
from p2pfl.node.disk.person_file import person_of_run
from p2pfl.node.disk.run_files import FINETUNED_FILE
from p2pfl.node.jobs.kind import Family, family_of
from p2pfl.node.jobs.training.job import home_of
from p2pfl.report.peer_run import PeerRun, task_of
from p2pfl.report.run_folder import Run, open_run
from p2pfl.report.trained_model import TrainedModel, load_trained, peers_named
from p2pfl.tables.notes import changes_in


@dataclass(frozen=True)
class LocalOnly:
    """A member's local-only model: its file, and its metrics on the held-out rows before it learned from them."""

    member: str
    path: Path
    metrics: dict[str, float]


def personalize_job(folder: Path, job: str) -> Comparison:
    """Do `personalize_model` for a finished training of the member in `folder`.

    Raises:
        P2pflError: the job is no training on a table, has no result at this member, or its table cannot be read.
    """
    handle = Consortium(folder).job(job)
    if family_of(handle.kind) is not Family.TRAINING:
        raise InvalidConfig(
            f"job {handle.id[:8]} is of the kind {handle.kind}; only a training job's model can be personalized"
        )
    return personalize_model(load_trained(home_of(handle.finished()).path, None), person_of_job(handle))


def person_of_job(job: JobHandle | None) -> str | None:
    """Return the column of persons that a job's dataset names. Without DP-SGD, the job's folder does not know it."""
    return None if job is None else job.finished().dataset.person_column()


def personalize_model(trained: TrainedModel, person: str | None = None) -> Comparison:
    """Fit and store the local-only and the personalized model, and return how they compare with the global one.

    Raises:
        InvalidConfig: the model reads no table, the member's table cannot be read, or a file cannot be written.
    """
    run, peer, terms = trained.run, trained.peer, trained.table
    if terms is None:
        raise InvalidConfig(f"{run.path}: this task reads no table; p2pfl finetune --rounds N adapts its model")
    folder = peer.home.run_path
    digest = global_model_digest(folder)
    person = _person(run, peer, person)
    own = read_own_rows(run, peer, trained.task, terms, person)
    rows = replace(own.rows, global_outputs=GlobalModel(trained, terms).outputs_for(own.rows.cells))
    fitted = personalize(rows, own.is_held_out, refit=not own.has_test_file)
    model = _stored(run, own, person, fitted.before_refit, fitted.final).model_copy(update={"global_model": digest})
    write_model(folder / LOCAL_ONLY_FILE, model.local_only())
    write_model(folder / PERSONALIZED_FILE, model)
    comparison = replace(fitted.comparison, warnings=(*changes_in(own.notes), *fitted.comparison.warnings))
    write_comparison(folder, comparison, digest)  # last, since it tells that the models are there
    return comparison


def personalize_on_request(trained: TrainedModel, person: str | None) -> tuple[Path, Comparison]:
    """Do `personalize_model`, and return its file too. It replaces a network that was fine-tuned earlier."""
    comparison = personalize_model(trained, person)
    folder = trained.peer.home.run_path
    (folder / FINETUNED_FILE).unlink(missing_ok=True)
    return folder / PERSONALIZED_FILE, comparison


def make_local_only(path: Path, member: str | None, person: str | None = None) -> LocalOnly | None:
    """Fit and store a member's local-only model, which needs no global one. None if the run's task reads no table.

    Raises:
        InvalidConfig: there is no such run or member, its table cannot be read, or the file cannot be written.
    """
    run = open_run(path)
    peer = peers_named(run, member)[0]
    terms = run.charter.task.table
    if terms is None or run.charter.task.source != "tabular":
        return None
    person = _person(run, peer, person)
    own = read_own_rows(run, peer, task_of(run.federation, peer.home), terms, person)
    fits = fit_twice(own.rows, own.is_held_out, refit=not own.has_test_file)
    file = peer.home.run_path / LOCAL_ONLY_FILE
    write_model(file, _stored(run, own, person, fits.before_refit, fits.final))
    return LocalOnly(peer.name, file, _metrics(fits.before_refit, fits.measured) if len(fits.measured) else {})


def _person(run: Run, peer: PeerRun, named: str | None) -> str | None:
    return person_of_run(peer.home, run.charter) or named or peer.home.dataset().person_column()


def _stored(run: Run, own: OwnRows, person: str | None, before_refit: Blend, final: Blend) -> StoredModel:
    return StoredModel(
        charter=run.charter.hash().hex(),
        person=person,
        own_values=dict(own.own_values),
        final=final,
        before_refit=None if before_refit is final else before_refit,
    )


def _metrics(model: Blend, rows: Rows) -> dict[str, float]:
    outputs = model.predict(rows.cells)
    if not rows.classes:
        return regression_errors(outputs, rows.targets)
    evaluation = evaluation_of(outputs.argmax(1), outputs, rows.targets)
    return {"auc": evaluation.auc, "ks": evaluation.ks} if rows.classes == 2 else {"accuracy": evaluation.accuracy}
