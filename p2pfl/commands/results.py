"""`p2pfl report | alone | finetune | evaluate | importance | predict | export`: what a finished run gave."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import RunFolder, say, show
from p2pfl.commands.job_models import (
    JobOrNewest,
    applicant_cells,
    chosen_job,
    newest_training,
    rows_to_score,
    run_folder,
)
from p2pfl.commands.reading import ReadAnswers
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.imports import without_collection
from p2pfl.core.text import counted, datasets_text, printable
from p2pfl.report.progress_bar import progress_bar

if TYPE_CHECKING:
    from p2pfl.models.model import Model
    from p2pfl.models.personal.making import LocalOnly

results_app = typer.Typer()

ChosenMember = Annotated[
    str | None,
    typer.Option("--member", help="Whose model to use. Default: the first member that finished."),
]
Finetuned = Annotated[
    bool,
    typer.Option("--finetuned", help="Use this member's personalized model, or what p2pfl finetune has last made."),
]
Unfinished = Annotated[
    bool,
    typer.Option(
        "--unfinished", help="Use the last average of a job that has failed or was stopped, or a rejected result."
    ),
]
Best = Annotated[
    bool,
    typer.Option(
        "--best",
        help="Use the best global model: by training.monitor, or else, and if the result is rejected, on this "
        "member's held-out data.",
    ),
]
LabelledFile = Annotated[
    Path | None,
    typer.Argument(
        metavar="[FILE]", help="A table with the charter's columns and the target. Default: the member's held-out data."
    ),
]
CUTOFF_HELP = (
    "From which probability a row counts as the second of two classes: a number such as 0.2, or a rule. balanced: "
    "where the recognized shares of both classes have the largest sum. sensitivity=0.9: the largest cut-off that finds "
    "90% of the second class. share=0.1: the cut-off that 10% of the examples reach. cost=5: missing a row of the "
    "second class costs as much as 5 false alarms. The first three rules use the member's held-out data. Default: 0.5."
)


@results_app.command(epilog="Next: p2pfl evaluate FOLDER, which compares it with the global model.")
def alone(
    run: RunFolder,
    member: Annotated[
        str | None, typer.Option("--member", help="Whose data to train on. Default: the first member's.")
    ] = None,
    job: JobOrNewest = None,
) -> None:
    """Train this member's local-only model, to compare the global model with.

    For a table it blends a linear model and boosted trees; else it is the task's model, trained as the charter says.
    Other members are not needed, and nothing is sent.
    """
    from p2pfl.models.opening import is_study

    job = job or newest_training(run)
    if is_study(run, chosen_job(run, job)):
        raise InvalidConfig(
            "p2pfl alone is for a training job, and this is a study; for your own model, run the same study with "
            "--rehearse and only your table, and compare both with p2pfl evaluate"
        )
    from p2pfl.models.own_model import train_own  # Loads torch, which a member with only studies may lack.

    if (local := _local_only(run, job, member)) is not None:
        path, metrics = local.path, local.metrics
        what = f"{local.member}'s own model, from a linear model and trees"
    else:
        with progress_bar("rounds") as watch:
            own = train_own(run_folder(run, job), member, watch)
        path, metrics = own.path, own.metrics
        what = f"{own.member}'s own model after {counted(own.rounds, 'round')}"
    figures = "  ".join(f"{name} {value:.4g}" for name, value in metrics.items())
    say(f"{path}: {what}; on held-out data: {figures or 'there is none'}")


def _local_only(run: Path, job: str | None, member: str | None) -> "LocalOnly | None":
    from p2pfl.models.personal.making import make_local_only, person_of_job

    return make_local_only(run_folder(run, job), member, person_of_job(chosen_job(run, job)))


@results_app.command(epilog="Next: p2pfl predict RUN FILE --finetuned, or p2pfl export RUN FILE --finetuned.")
def finetune(
    run: RunFolder,
    member: ChosenMember = None,
    rounds: Annotated[
        int | None, typer.Option(min=1, help="Rounds of the charter's local steps. Default: a tenth of its rounds.")
    ] = None,
    only: Annotated[
        list[str] | None, typer.Option(metavar="LAYER", help="Train only this layer, such as the head. Repeatable.")
    ] = None,
    job: JobOrNewest = None,
) -> None:
    """Adapt the global model to this member's data, and show it beside the global and the local-only one.

    For a table, this makes the personalized model: the corrected global one, blended with the local-only one. With
    --rounds or --only, and for other data, it trains the global model further instead. Other members are not needed,
    and nothing is sent. The result has no differential privacy for this member's data, whatever the charter says.
    """
    from p2pfl.models import finetuning
    from p2pfl.models.personal.making import person_of_job, personalize_on_request
    from p2pfl.report.trained_model import load_trained

    job = job or newest_training(run)
    folder = run_folder(run, job)
    trained = load_trained(folder, member)
    if trained.table is not None and rounds is None and not only:
        path, comparison = personalize_on_request(trained, person_of_job(chosen_job(run, job)))
        say(f"{path}: the personalized model of {trained.peer.name}")
        for line in comparison.lines():
            say(printable(line))
        return
    name = trained.peer.name
    del trained  # The model may be large, and is loaded again.
    local = _local_only(run, job, name)
    with progress_bar("rounds") as watch:
        adapted = finetuning.finetune(folder, name, rounds, only or (), watch, None if local is None else local.metrics)
    say(f"{adapted.path}: the global model after {counted(adapted.rounds, 'more round')} on {adapted.member}'s data")
    _show_notes(adapted.warnings)
    say("on its held-out data:")
    show(finetuning.render_finetuned(adapted))


@results_app.command(epilog="Next: p2pfl predict RUN FILE, or p2pfl export RUN FILE.")
def evaluate(
    run: RunFolder,
    data: LabelledFile = None,
    member: ChosenMember = None,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="Write curves of calibration and gains, and their table, to this folder."),
    ] = None,
    job: JobOrNewest = None,
    *,
    finetuned: Finetuned = False,
) -> None:
    """Measure a run's model: accuracy, AUC, KS, the confusion matrix, and for two classes calibration and gains.

    If the member has a local-only model, as after p2pfl alone, it also shows how good that is on the same rows.
    """
    from p2pfl.models.opening import open_model
    from p2pfl.models.quality_text import render_quality

    handle = chosen_job(run, job or newest_training(run))
    measured = with_warning(open_model(run, handle, member, finetuned=finetuned)).evaluate(data)
    if handle is not None:
        _tell(f"the model's {datasets_text(handle.datasets)}")
    _show_notes(measured.notes)
    _show_left_out(measured.left_out)
    show(render_quality(measured))
    if output is not None:
        from p2pfl.models.quality_figures import write_curves

        _say_written(write_curves(output, measured))


@results_app.command(epilog="Next: p2pfl predict RUN FILE --reasons 3, for the reasons of each score.")
def importance(run: RunFolder, data: LabelledFile = None, member: ChosenMember = None, job: JobOrNewest = None) -> None:
    """Show how much a table's model needs each column: how far its AUC falls if the column's cells are shuffled."""
    from p2pfl.models.opening import open_model
    from p2pfl.models.quality_text import render_importances

    model = open_model(run, chosen_job(run, job or newest_training(run)), member)
    with progress_bar("columns") as watch:
        importances = model.importance(data, watch)
    _show_notes(importances.notes)
    _show_left_out(importances.left_out)
    show(render_importances(importances))


@results_app.command(epilog="Next: p2pfl export RUN FILE, to use the model without p2pfl.")
def predict(
    run: RunFolder,
    data: Annotated[
        Path | None,
        typer.Argument(help="The inputs, a row for each example: CSV, Excel, Parquet or .npy."),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="Write to this file: .parquet, .xlsx, or CSV with any other name."),
    ] = None,
    member: ChosenMember = None,
    keep: Annotated[
        list[str] | None,
        typer.Option(
            help="Copy this column of the table. Repeatable. Default: the columns that the charter does not name."
        ),
    ] = None,
    cutoff: Annotated[str | None, typer.Option(help=CUTOFF_HELP)] = None,
    reasons: Annotated[
        int,
        typer.Option(min=0, help="Name so many columns that speak most for each label, or that cost the most points."),
    ] = 0,
    job: JobOrNewest = None,
    read: ReadAnswers = None,
    applicant: Annotated[
        list[str] | None,
        typer.Option(metavar="COLUMN=VALUE", help="Score one row of a table instead of a file. Once for each column."),
    ] = None,
    deadline: Annotated[
        float | None,
        typer.Option(metavar="SECONDS", help="With a vertical model: score alone if a partner takes longer."),
    ] = None,
    *,
    finetuned: Finetuned = False,
    unfinished: Unfinished = False,
    best: Best = False,
) -> None:
    """Classify examples with a run's model. Prints CSV with the label and the probability of each class.

    Columns of a table that the charter does not name, such as ids, come first. A row that the charter refuses has no
    label; the column `problem` says why.
    """
    from p2pfl.models.deadline import Deadline
    from p2pfl.models.opening import open_for_use
    from p2pfl.models.predictions import PredictOptions
    from p2pfl.node.disk.table_files import as_csv, verify_output, write_table

    if (data is None) == (not applicant):
        raise InvalidConfig("name either a file to score, or one row with --applicant COLUMN=VALUE for each column")
    cells = applicant_cells(applicant or ())
    if output is not None:
        verify_output(output, data)
    handle = chosen_job(run, job or newest_training(run))
    model = open_for_use(run, handle, member, _tell, finetuned=finetuned, unfinished=unfinished, best=best)
    end = None if deadline is None else Deadline.after(deadline)
    with rows_to_score(data, cells) as file:
        predictions = model.predict(file, PredictOptions(keep or (), cutoff, reasons, read or (), _tell, end))
    _show_notes(predictions.notes)
    if predictions.cutoff is not None:
        _tell(f"cut-off {predictions.cutoff.value:.4g} ({predictions.cutoff.origin})")
    if predictions.problems:
        _tell(f"no prediction for {counted(predictions.problems, 'row')}; the column problem says why")
    if output is None:
        for line in predictions.summary:
            _tell(line)
        typer.echo(as_csv(predictions.table), nl=False)
        return
    write_table(output, predictions.table)
    scored = counted(predictions.rows - predictions.problems, "prediction")
    for line in predictions.summary or [f"{output}: {scored}"]:
        say(printable(line))


def with_warning(model: "Model") -> "Model":
    """Return a model, after saying on stderr if it is clearly worse than the member's own."""
    from p2pfl.models.opening import warning_about

    if warning := warning_about(model):
        _tell(warning)
    return model


def _tell(line: str) -> None:
    """Print a line on stderr, so that stdout has results only."""
    typer.echo(printable(line), err=True)


def _show_left_out(rows: Mapping[str, int]) -> None:
    for reason, count in rows.items():
        _tell(f"left out {counted(count, 'row')}: {reason}")


def _show_notes(notes: Sequence[str]) -> None:
    """Say how a file was read."""
    for note in notes:
        _tell(f"read: {note}")


def _say_written(files: Sequence[Path]) -> None:
    say(f"wrote {', '.join(map(str, files))}")


@results_app.command(epilog="Next: safetensors.torch.load_file(FILE) gives the state dict of the task's model.")
@without_collection()
def export(
    run: RunFolder,
    output: Annotated[
        Path,
        typer.Argument(
            help="The file to write: safetensors; or ONNX for a table's model, if it ends in .onnx. For a model of "
            "transformers or PEFT, a name without an ending becomes a folder for from_pretrained. For a survey's "
            "values, a name that ends in .json."
        ),
    ],
    member: ChosenMember = None,
    finetuned: Finetuned = False,
    job: JobOrNewest = None,
    passport: Annotated[
        bool,
        typer.Option(
            "--passport",
            help="With --job: also write a signed provenance record of who approved the job and its model.",
        ),
    ] = False,
    *,
    unfinished: Unfinished = False,
    best: Best = False,
    own_statistics: Annotated[
        bool | None,
        typer.Option(
            "--own-statistics/--averaged-statistics",
            help="Give batch norm this member's own running statistics, or the averaged ones. Needed if its script has "
            "taken its own.",
        ),
    ] = None,
) -> None:
    """Save a run's model for other programs: as safetensors for PyTorch, or as ONNX with its preprocessing."""
    from p2pfl.models.export import Choice, write_result
    from p2pfl.node.jobs.kind import Family, family_of

    job = job or newest_training(run, ("done", "failed") if unfinished else ("done",))
    handle = chosen_job(run, job)
    choice = Choice(member, finetuned, unfinished, best, own_statistics)
    for line in write_result(run, handle, output, choice, _tell, passport=passport):
        say(line)
    if handle is not None and family_of(handle.kind) is Family.SURVEY:
        from p2pfl.commands.survey import next_trial

        say(f"next: {next_trial(handle.finished().folder, output)}")


class _Comparison:
    """Tells on stderr what a report trains. See `p2pfl.report.baselines.Progress`."""

    def __init__(self, bar: Callable[[int, int], None]) -> None:
        self._bar = bar
        self._done = 0
        self._rounds = 0

    def begin(self, models: int, rounds: int) -> None:
        """Say what is trained."""
        self._rounds = rounds
        what = f"{counted(models, 'model')} to compare the run with, for {counted(rounds, 'round')} altogether"
        typer.echo(f"training {what}; the next report uses them again", err=True)

    def advance(self) -> None:
        """Move the bar."""
        self._done += 1
        self._bar(self._done, self._rounds)


@results_app.command(epilog="Next: p2pfl evaluate RUN.")
def report(run: RunFolder, job: JobOrNewest = None) -> None:
    """Compute a run's tables and plots again."""
    from p2pfl.node.disk.simulated_run import is_simulated_run
    from p2pfl.node.jobs.kind import Family

    job = job or newest_training(run)
    handle = chosen_job(run, job)
    if handle is not None and handle.implementation.family is not Family.TRAINING:
        _say_written(handle.implementation.report(handle.finished(), None))
        return
    run = run_folder(run, job)
    if is_simulated_run(run):
        from p2pfl.lab.results.comparison import compare, draw_run
        from p2pfl.lab.results.runs import open_simulated

        simulated = open_simulated(run)
        files = draw_run(simulated)
        show(compare([simulated]))
        say(f"plots are in {files[0].parent}")
        return
    from p2pfl.report.write import report as write_report

    with progress_bar("rounds of training for comparison") as bar:
        written = write_report(run, _Comparison(bar))
    show(written)
    say(f"plots are in {written.path}")
