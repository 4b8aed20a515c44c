"""Writes the model of a run to a file for other programs."""

from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable
from p2pfl.learning.loading.weights import unwrapped
from p2pfl.learning.starting_point import CARRIED, FILE, carried_by, write_files
from p2pfl.learning.vector import save_model
from p2pfl.node.disk.charter_check import CREATED_FOR, purpose_of
from p2pfl.report.run_folder import PeerRun
from p2pfl.report.trained_model import TrainedModel, metadata_of, open_model


def export_run(
    path: Path, output: Path, member: str | None, every_name: bool = True, *, finetuned: bool = False
) -> tuple[str, str]:
    """Write a run's model as safetensors, or as ONNX if the file's name ends in `.onnx`.

    A name without an ending becomes a folder for `from_pretrained`, if training started from such a folder.

    Args:
        path: the run's folder, or a member's.
        output: the file.
        member: whose model; None for the first that finished.
        every_name: see `save_model`. False for an initial model, which older versions read, too.
        finetuned: write the member's fine-tuned model, and not the common one.

    Returns:
        Whose model; and why it is not known to be that of all members, or an empty text.

    Raises:
        InvalidConfig: there is no such run or model, the file cannot be written, or the model does not read a table and
            cannot be written as ONNX.
    """
    trained = open_model(path, member, finetuned=finetuned)
    if output.suffix.lower() == ".onnx":
        from p2pfl.models.network_onnx import save_onnx  # noqa: PLC0415 - needs the extra `onnx`

        save_onnx(output, trained)
    elif (output.is_dir() or not output.suffix) and any(key.startswith(FILE) for key in carried_by(trained.task)):
        _save_pretrained(output, trained)
    else:
        charter = trained.run.charter
        purpose = purpose_of(charter.task, charter.model.parameters)
        save_model(output, trained.model, metadata_of(trained) | {CREATED_FOR: purpose}, every_name)
    return trained.peer.name, _doubt(trained.peer)


def _doubt(peer: PeerRun) -> str:
    rounds = [ended for _, ended in peer.rounds_ended()]
    if peer.outcome.reason:
        return printable(peer.outcome.reason)
    if peer.outcome.agreed:
        return ""
    if peer.outcome.kind != "done":
        return "the peer was stopped before the end, so the others can have another model"
    absent = sorted(rounds[-1].absent) if rounds else []
    if not absent:
        return "the members' models can differ by more than the charter's tolerance; this is only one of them"
    heard = {name for ended in rounds for name in ended.heard}
    missed = [
        f"{name} {'missed the end' if name in heard or peer.first_round else 'never took part'}" for name in absent
    ]
    return f"{', '.join(missed)}; who lacks the model gets it with p2pfl fetch"


def _save_pretrained(folder: Path, trained: TrainedModel) -> None:
    """Write the model with the configuration and the tokenizer that came with its checkpoint."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise InvalidConfig(f"cannot make the folder {folder}: {error.strerror}; name another one") from error
    model = unwrapped(trained.model)
    if hasattr(model, "merge_and_unload"):  # plain transformers knows no adapters of peft
        model = model.merge_and_unload()  # type: ignore[operator]
    inner = next((part for part in model.modules() if hasattr(part, "save_pretrained")), None)
    if inner is not None and inner is not model:
        raise InvalidConfig(
            f"{folder}: the task's model wraps a model of transformers, so from_pretrained would miss its weights; "
            "export to a file that ends in .safetensors"
        )
    write_files(carried_by(trained.task), folder)
    if inner is None:
        vars(model).pop(CARRIED, None)
        save_model(folder / "model.safetensors", model, metadata_of(trained) | {"format": "pt"})
    else:  # It writes the configuration as it is now, such as with the labels of a new head.
        inner.save_pretrained(folder)  # type: ignore[operator]
