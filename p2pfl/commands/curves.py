"""`p2pfl curves`: what peers measure, for TensorBoard, MLflow or Weights & Biases."""

import time
from pathlib import Path
from typing import Annotated

import typer

from p2pfl.commands.common import RunFolder, say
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
) -> None:
    """Write the losses and metrics of each round as curves. They stay on this machine."""
    from p2pfl.report.trackers import Curves

    folder = (run / "curves" if output is None else output) / to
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
