"""Adapts the common model to one member's data, and compares it with the common model and with training alone.

The *common* model is the result of a federated training, whose settings are in its *charter*. The model *alone* is
trained from the start on this member's data only.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from rich.table import Table
from rich.text import Text
from torch import nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.metrics import less_is_better
from p2pfl.core.text import printable
from p2pfl.learning.devices import device_of
from p2pfl.learning.loading.task_loader import copy_of
from p2pfl.learning.task import Data, make_model
from p2pfl.learning.tensors.tensor_names import some
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import assign, flatten, save_model, share_the_rest
from p2pfl.models.own_model import load_own_model, train_own
from p2pfl.models.task_model import metrics_of
from p2pfl.node.disk.run_files import FINETUNED_FILE
from p2pfl.node.disk.store import privately
from p2pfl.report.trained_model import TrainedModel, load_trained, metadata_of
from p2pfl.tables.notes import changes_in

ROUNDS_DIVISOR = 10
"""By default, fine-tuning has the federated training's number of rounds, divided by this. It is a guess: with many more
rounds, the model forgets what the other members have taught."""


@dataclass(frozen=True)
class FineTuned:
    """A member's fine-tuned model.

    Attributes:
        member: whose it is.
        path: its file.
        rounds: for how many rounds it was trained.
        figures: the metrics on the member's held-out data, by name, of `common`, `fine-tuned` and `alone`.
        lower_is_better: the task's own metrics for which a lower value is the better one.
        warnings: say so if the member's data has changed since the training.
    """

    member: str
    path: Path
    rounds: int
    figures: Mapping[str, Mapping[str, float]]
    lower_is_better: tuple[str, ...]
    warnings: tuple[str, ...] = ()


def finetune(
    path: Path,
    member: str | None,
    rounds: int | None,
    only: Sequence[str],
    watch: Callable[[int, int], None],
    local_only: Mapping[str, float] | None = None,
) -> FineTuned:
    """Train a run's model further on one member's data, and save it in that member's run folder.

    The held-out data decides nothing, so its figures are fair to all three models. The member's own model is trained,
    too, unless it exists.

    Args:
        path: the member's folder, or the folder of a run.
        member: whose data; by default that of the first member that finished.
        rounds: rounds of the charter's local steps; None for one in `ROUNDS_DIVISOR` of the charter's.
        only: the parameters to train, by name or by its beginning up to a dot; empty for all.
        watch: is called with the number of rounds that are done, and of all.
        local_only: the held-out metrics of a table's local-only model, which then stands for the one trained alone.

    Raises:
        InvalidConfig: there is no such run, model or parameter, or the data cannot be read.
        RoundFailed: training diverges.
    """
    trained = load_trained(path, member)
    data = trained.data()
    rounds = rounds or _default_rounds(trained)
    figures = {"common": metrics_of(trained, trained.model, data.test)}
    model = _adapted(trained, data, rounds, only, watch)
    figures["fine-tuned"] = metrics_of(trained, model, data.test)
    output = trained.peer.home.run_path / FINETUNED_FILE
    with privately():
        save_model(output, model, metadata_of(trained) | {"finetuned": str(rounds)})
    if local_only is not None:
        figures["alone"] = dict(local_only)
    else:
        if load_own_model(trained) is None:
            train_own(path, trained.peer.name, watch)
        if (alone := load_own_model(trained)) is not None:
            figures["alone"] = metrics_of(trained, alone, data.test)
    return FineTuned(trained.peer.name, output, rounds, figures, trained.task.lower_is_better, changes_in(data.notes))


def finetuned_network(trained: TrainedModel) -> TrainedModel:
    """Return the network that `finetune` gives by default, without saving it.

    Raises:
        InvalidConfig: the data cannot be read.
        RoundFailed: training diverges.
    """
    model = _adapted(trained, trained.data(), _default_rounds(trained), (), lambda *_: None)
    return replace(trained, model=model, is_finetuned=True)


def _default_rounds(trained: TrainedModel) -> int:
    return max(1, trained.run.charter.training.rounds // ROUNDS_DIVISOR)


def _adapted(
    trained: TrainedModel, data: Data, rounds: int, only: Sequence[str], watch: Callable[[int, int], None]
) -> nn.Module:
    """Return the common model after further rounds on the member's own data."""
    terms = trained.run.charter.training
    config = trained.peer.home.config
    trainer = Trainer(
        copy_of(trained.task), data, local_steps=terms.local_steps, batch_size=terms.batch_size,
        clip_norm=terms.clip_norm, seed=config.seed, device=device_of(config.device),
    )  # fmt: skip
    # A model passes to and from the trainer as a flat vector of its floats. `share_the_rest` hands over the tensors
    # that are not in that vector, such as integer buffers.
    share_the_rest(trained.model, trainer.model)
    if only:
        _freeze(trainer.model, only)
    vector = flatten(trained.model)
    for number in range(rounds):
        vector = trainer.train(vector, number).vector
        watch(number + 1, rounds)
    model = make_model(trained.task)
    share_the_rest(trainer.model, model)
    assign(model, vector)
    return model


def _freeze(model: nn.Module, only: Sequence[str]) -> None:
    """Freeze all parameters but those of the layers in `only`. Optimizers skip parameters without a gradient."""
    trainable = {name: p for name, p in model.named_parameters(remove_duplicate=False) if p.requires_grad}
    chosen: set[int] = set()
    for layer in only:
        in_layer = [id(parameter) for name, parameter in trainable.items() if f"{name}.".startswith(f"{layer}.")]
        if not in_layer:
            # For the message: each layer's name once, the last layer first.
            layers = list(dict.fromkeys(name.rpartition(".")[0] or name for name in reversed(trainable)))
            raise InvalidConfig(
                f"--only {layer}: the model trains nothing of this name; its last layers are {some(layers)}"
            )
        chosen.update(in_layer)  # By identity, because tied weights have several names.
    for parameter in trainable.values():
        parameter.requires_grad_(id(parameter) in chosen)


def render_finetuned(finetuned: FineTuned) -> Table:
    """Return the figures of the three models side by side, for a terminal."""
    table = Table("", *finetuned.figures, "best", box=None, pad_edge=False, header_style="bold")
    for name in finetuned.figures["common"]:
        values = {model: figures[name] for model, figures in finetuned.figures.items() if name in figures}
        best = min(values.values()) if less_is_better(name, finetuned.lower_is_better) else max(values.values())
        cells = (f"{values[model]:.4f}" if model in values else "" for model in finetuned.figures)
        table.add_row(Text(printable(name)), *cells, ", ".join(model for model in values if values[model] == best))
    return table
