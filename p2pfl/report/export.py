"""Writes the model of a run to a file for other programs."""

from pathlib import Path

from p2pfl.learning.vector import save_model
from p2pfl.node.disk.charter_check import CREATED_FOR, purpose_of
from p2pfl.report.trained_model import metadata_of, open_model


def export_run(path: Path, output: Path, member: str | None, every_name: bool = True) -> tuple[str, bool]:
    """Write a run's model as safetensors, or as ONNX if the file's name ends in `.onnx`.

    Args:
        path: the run's folder, or a member's.
        output: the file.
        member: whose model; None for the first that finished.
        every_name: see `save_model`. False for an initial model, which older versions read, too.

    Returns:
        Whose model, and whether it is within the charter's tolerance of the others.

    Raises:
        InvalidConfig: there is no such run or model, the file cannot be written, or the model does not read a table and
            cannot be written as ONNX.
    """
    trained = open_model(path, member)
    if output.suffix.lower() == ".onnx":
        from p2pfl.report.onnx_model import save_onnx  # noqa: PLC0415 - needs the extra `onnx`

        save_onnx(output, trained)
    else:
        charter = trained.run.charter
        purpose = purpose_of(charter.task, charter.model.parameters)
        save_model(output, trained.model, metadata_of(trained) | {CREATED_FOR: purpose}, every_name)
    return trained.peer.name, trained.peer.outcome.agreed
