"""`p2pfl curves`: what peers measure, for TensorBoard, MLflow or Weights & Biases."""

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import RunFolder, say
from p2pfl.commands.job_models import chosen_job, newest_training
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted

if TYPE_CHECKING:
    from p2pfl.node.consortium.client import JobHandle

curves_app = typer.Typer()

POLL_SECONDS = 2.0


@curves_app.command(epilog="Next: tensorboard --logdir FOLDER, mlflow ui, or wandb sync FOLDER.")
def curves(
    run: RunFolder,
    to: Annotated[str, typer.Option(help="tensorboard, mlflow or wandb; each is an extra.")] = "tensorboard",
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="The folder to write. Default: `curves` in the run's folder.")
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", help="Go on until Ctrl-C, for peers that still run.")] = False,
    job: Annotated[
        str | None,
        typer.Option(help="A training job, which may still run. Default: the charter's own training, or the newest."),
    ] = None,
) -> None:
    """Write the losses and metrics of each round as curves, of all jobs if in a series. They stay on this machine."""
    from p2pfl.node.jobs.kind import Family
    from p2pfl.node.jobs.training.job import home_of
    from p2pfl.node.monitoring.shared_metrics import means_of
    from p2pfl.report.trackers import Curves

    usual_output = run / "curves"
    means: list[str] = []
    traces: dict[str, Path] = {}
    if handle := chosen_job(run, job or newest_training(run, ("running", "done", "failed"))):
        if handle.implementation.family is not Family.TRAINING:
            raise InvalidConfig(f"job {handle.id[:8]} is of the kind {handle.kind}; this command needs a training job")
        usual_output = handle.consortium.file.home.path / "curves" / handle.id[:8]
        if len(handle.series()) > 1:
            traces = _traces_of_series(handle)
        else:
            run = home_of(handle.in_force()).path
        means = means_of(handle.terms().charter)
    folder = (output or usual_output) / to
    sent = Curves(traces or run, to, folder)
    count = 0
    try:
        count += sent.send_new()
        while follow:
            time.sleep(POLL_SECONDS)
            count += sent.send_new()
    except KeyboardInterrupt:
        pass
    finally:
        sent.close()
    say(f"{folder}: {counted(count, 'point')}")
    if means:
        say(f"under all_members, these are means of the members' figures: {', '.join(means)}")


def _traces_of_series(job: "JobHandle") -> dict[str, Path]:
    from p2pfl.core.terms.series import parameters_text
    from p2pfl.node.consortium.job_folder import JobFolder
    from p2pfl.node.disk.run_files import RUN_FOLDER
    from p2pfl.node.disk.tracefile import TRACE_FILE

    home = job.consortium.file.home
    return {
        f"{row.id[:8]} {parameters_text(row.parameters):.100}": JobFolder.of(home, row.id).path
        / RUN_FOLDER
        / TRACE_FILE
        for row in job.series_results()
    }
