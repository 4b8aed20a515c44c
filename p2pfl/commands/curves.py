"""`p2pfl curves`: what peers measure, for TensorBoard, MLflow or Weights & Biases."""

import time
from pathlib import Path
from typing import Annotated

import typer

from p2pfl.commands.common import RunFolder, say
from p2pfl.commands.job_models import chosen_job, newest_training
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted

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
    """Write the losses and metrics of each round as curves. They stay on this machine."""
    from p2pfl.node.jobs.kind import Family
    from p2pfl.node.jobs.training.job import home_of
    from p2pfl.node.monitoring.shared_metrics import means_of
    from p2pfl.report.trackers import Curves

    usual_output = run / "curves"
    means: list[str] = []
    if handle := chosen_job(run, job or newest_training(run, ("running", "done", "failed"))):
        if handle.implementation.family is not Family.TRAINING:
            raise InvalidConfig(f"job {handle.id[:8]} is of the kind {handle.kind}; this command needs a training job")
        usual_output = handle.consortium.file.home.path / "curves" / handle.id[:8]
        in_force = handle.in_force()
        run = home_of(in_force).path
        means = means_of(in_force.charter)
    folder = (output or usual_output) / to
    sent = Curves(run, to, folder)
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
