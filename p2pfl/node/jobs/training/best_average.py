"""Protects a member from a ruined final model, by keeping the average that was best on its held-out data.

Among three to eight members, neither a median nor a norm bound stops poisoning, and one false update in the last round
can ruin the model. So a member ends with its best earlier or carried average if its data rejects the last one. A blank
model, which knows nothing, gives the scale of the losses. This needs no message, and finds no backdoor.
"""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import NamedTuple

from safetensors import SafetensorError, safe_open

from p2pfl.core.errors import P2pflError
from p2pfl.core.machine import Vector
from p2pfl.core.text import printable
from p2pfl.crypto.keyring import Signer
from p2pfl.learning.baselines import Training, alone_models
from p2pfl.learning.dp_sgd.isolated_model import without_traces
from p2pfl.learning.loop_task import LoopTask
from p2pfl.learning.own_judgment import Losses, losses_of_mean, losses_of_rows
from p2pfl.learning.task import make_model
from p2pfl.learning.tensors.raw_tensor import RawTensor, to_safetensors
from p2pfl.learning.tensors.tensor_codec import decode
from p2pfl.learning.vector import assign, flatten, load_model, save_model
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.due_comparison import read_due
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import BEST_FILE, MODEL_FILE
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.disk.store import read_bytes, replace_durably
from p2pfl.node.jobs.training.ending import NOT_JUDGED, mark_unjudged
from p2pfl.node.jobs.training.global_models import KNOWN_GLOBAL, is_stored_global
from p2pfl.node.jobs.training.script.task import HELLO_FILE
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.jobs.training.shared_metrics import SharedMetrics

SPACING = 1.1
"""After a judgment in round r, the next is after round `SPACING` * r. Each may cost a pass over the data."""
BIAS_LEARNED_ROUNDS = 5
"""After so many rounds, an average has learned the bias of its outputs, such as how frequent each class is. Only then
may a later model be rejected for having a worse bias."""
ALONE_PARAMETERS = 10**6
ALONE_STEPS = 1000
ALONE_SECONDS = 10.0
"""At the end, a peer trains a model on its own data alone, for comparison. These three limit the cost."""
FROM_EARLIER_TRAINING = 0
"""The value of `Chosen.earlier` for a model that was carried over."""

REPLACED = (
    "this member's held-out data clearly rejects the last average, so its model is the average after {rounds} rounds"
    "{of}, the best that it saw; a member may have cheated, or training went on too long: tell the others"
)
WORSE_THAN_ALONE = (
    "on this member's held-out data, the model is clearly worse than one trained on its own data alone; a member may "
    "have cheated, or the members' data differ widely: compare them with p2pfl alone and p2pfl evaluate"
)


class Chosen(NamedTuple):
    """What a member ends a training with.

    Attributes:
        model: float32 [size].
        earlier: None if the model is the last average. If an earlier average replaces that, the number of rounds after
            which it was made, or `FROM_EARLIER_TRAINING`.
        warnings: for the operator.
    """

    model: Vector
    earlier: int | None
    warnings: tuple[str, ...]


@dataclass
class _Best:
    """Describes the best model so far. The model itself is on the disk only, where it also survives a restart.

    Attributes:
        losses: its held-out losses; None while there is no model to compare with.
        rounds: after how many rounds it was the average.
        is_carried: whether it is from an earlier version or job.
        has_old_losses: whether `losses` were measured back then, on held-out data that may have changed since.
    """

    losses: Losses | None = None
    rounds: int = 0
    is_carried: bool = False
    has_old_losses: bool = False


class OwnBest:
    """Judges the global models of a peer, and keeps the best one.

    Attributes:
        last_round: the number of the training's last round, counted from 0. The model from which it starts is judged
            whenever it is global.
    """

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._path = peer.home.run_path / BEST_FILE
        self._best = _Best()
        self._next_judgment = 0
        """After how many rounds the next judgment is due."""
        self._failures: tuple[str, ...] = ()
        """The warning about the last judgment that has failed, if any; see `_noting_failure`."""
        self.last_round = peer.plan.rounds - 1
        self._load_best()

    def _load_best(self) -> None:
        """Go on with the best model from before a restart, if there is one of the right size."""
        peer = self._peer
        with suppress(OSError, SafetensorError, ValueError, KeyError), safe_open(self._path, "pt") as file:
            about = file.metadata() or {}
            if file.get_slice("model").get_shape() == [peer.trainer.size] and is_stored_global(peer.plan, about):
                # A model from an earlier charter counts too. After a liar is removed, training may go on from the
                # average that it has ruined, and only this model shows how bad that is.
                if about["charter"] != peer.started.charter:
                    self._best = _Best(is_carried=True, has_old_losses=True)
                self._best.rounds = int(about["rounds"])
                self._best.losses = Losses(model=file.get_tensor("own"), blank=file.get_tensor("blank"))

    def see(self, rounds: int, model: Vector, mean_loss: float | None) -> None:
        """Judge the global model after `rounds` rounds, if a judgment is due. `mean_loss` is on the held-out rows.

        Raises:
            StoreFailed: the model is the best so far, and cannot be written; but see `_noting_failure`.
        """
        is_due = rounds >= self._next_judgment or rounds >= self.last_round
        if not is_due:
            return
        self._next_judgment = math.floor(SPACING * rounds) + 1
        with self._noting_failure():
            self._keep_if_best(rounds, model, mean_loss)

    def choose(self, last: Vector, mean_loss: float | None, *, is_done: bool) -> Chosen:
        """Return what this member ends with, given the last model and its mean held-out loss.

        If the training `is_done`, and `last` is its result, that may become the best model, and is also compared with
        local-only training.
        """
        chosen = Chosen(last, None, ())
        with self._noting_failure():
            chosen = self._last_or_best(last, mean_loss, is_done=is_done)
        return chosen._replace(warnings=(*chosen.warnings, *self._failures))

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
        """Turn an error into a warning, if the charter hides failures; else let it pass.

        Under differential privacy, a member that stops because of one bad example would tell the others about it.
        """
        try:
            yield
        except Exception as error:
            if not self._peer.federation.charter.hides_failures:
                raise
            self._failures = (NOT_JUDGED.format(reason=printable(str(error))),)

    def _keep_if_best(self, rounds: int, model: Vector, mean_loss: float | None) -> None:
        self._update_carried_losses()
        losses = self._losses(model, mean_loss)
        if losses is not None and not self._rejects(losses):
            self._keep_if_lowest(rounds, model, losses)

    def _keep_if_lowest(self, rounds: int, model: Vector, losses: Losses) -> None:
        if self._best.losses is not None and not losses.are_as_low_as(self._best.losses):
            return
        self._best = _Best(losses, rounds)
        tensors = {"model": model, "own": losses.model.numpy(), "blank": losses.blank.numpy()}
        about = {"charter": self._peer.started.charter, "rounds": str(rounds), KNOWN_GLOBAL: "true"}
        replace_durably(self._path, to_safetensors({name: RawTensor.of(each) for name, each in tensors.items()}, about))

    def _last_or_best(self, last: Vector, mean_loss: float | None, *, is_done: bool) -> Chosen:
        """Return the last model, or the best if the last is clearly worse. Warn if training alone would beat it."""
        self._update_carried_losses()
        chosen = Chosen(last, None, ())
        losses = self._losses(last, mean_loss)
        if losses is not None and self._rejects(losses):
            origin = " of an earlier version or job" if self._best.is_carried else ""
            warning = REPLACED.format(rounds=self._best.rounds, of=origin)
            earlier = FROM_EARLIER_TRAINING if self._best.is_carried else self._best.rounds
            chosen = Chosen(self._stored_best(), earlier, (warning,))
            losses = self._best.losses
        elif losses is not None and is_done:  # The last average competes too, for `export --best`.
            self._keep_if_lowest(self.last_round + 1, last, losses)
        if not is_done or losses is None:
            return chosen
        alone = self._losses_alone()
        # The model trained alone has a bias that suits this member's data, so ignore the bias in this comparison.
        if alone is not None and losses.are_clearly_above(alone, counts_bias=False):
            return chosen._replace(warnings=(*chosen.warnings, WORSE_THAN_ALONE))
        return chosen

    def _stored_best(self) -> Vector:
        with safe_open(self._path, "numpy") as file:
            model: Vector = file.get_tensor("model")
        return model

    def _update_carried_losses(self) -> None:
        """Measure the best model of an earlier version on the held-out data of today."""
        if self._best.has_old_losses:
            model = self._stored_best()
            self._best.has_old_losses = False
            self._best.losses = self._losses(model, self._peer.trainer.evaluate(model).get("loss"))

    def _rejects(self, losses: Losses) -> bool:
        """Return whether these losses are clearly above those of the best model."""
        return self._best.losses is not None and losses.are_clearly_above(
            self._best.losses, counts_bias=self._best.rounds >= BIAS_LEARNED_ROUNDS
        )

    def _losses(self, model: Vector, mean_loss: float | None) -> Losses | None:
        """Return a model's losses on the held-out rows.

        If the task has no loss for single rows, they are made from `mean_loss`. If that is None too, return None.
        """
        peer = self._peer
        losses = None
        task = peer.federation.task.task
        if not isinstance(task, LoopTask):  # A loop shows no rows.
            assign(peer.trainer.model, model)
            # Under DP-SGD, what the model or the loss kept of these rows would steer later steps.
            is_private = peer.federation.charter.example_budget is not None
            with without_traces(peer.trainer.model, task.loss) if is_private else nullcontext():
                losses = losses_of_rows(task, peer.trainer.model, peer.data.test)
        if losses is None and mean_loss is not None:
            return losses_of_mean(mean_loss, self._best.losses)
        return losses

    def _losses_alone(self) -> Losses | None:
        """Return the losses of a model trained on this member's data alone; None if that is too costly, or diverges.

        Noise costs accuracy on purpose, so a model with noise is not compared. A user's own loop may do anything, so it
        does not run unasked. A job on a table gets a better comparison after its end, for which nobody waits.
        """
        peer = self._peer
        if read_due(peer.home.path) is not None:
            return None
        federation = peer.federation
        terms = federation.charter.training
        task = federation.task.task
        is_costly = peer.trainer.size > ALONE_PARAMETERS or isinstance(task, LoopTask)
        if is_costly or federation.charter.privacy is not None or not terms.rounds:
            return None
        steps = terms.steps_for(len(peer.data.train))
        rounds = min(terms.rounds, math.ceil(ALONE_STEPS / steps))
        until = time.monotonic() + ALONE_SECONDS
        training = Training(steps, terms.batch_size, terms.clip_norm, peer.seed)
        try:
            model = make_model(task)
            load_model(federation.model_path, model)
            # Each item is the model after one more round. Only the last one that is reached is measured.
            for vector in alone_models(task, peer.data, flatten(model), rounds, training):  # noqa: B007
                if time.monotonic() > until:
                    break
            return self._losses(vector, peer.trainer.evaluate(vector).get("loss"))
        except P2pflError:
            return None


def _match_fetched(peer: Peer) -> str:
    """Give a fetched model its shared metrics, and the personal layers that they are of. Return any warning."""
    path = peer.home.run_path / MODEL_FILE
    evaluated, warnings = SharedMetrics(peer).end_fetched()
    if evaluated is None:
        missed = "its script missed the end, and this peer has no shared metrics of that model"
        return mark_unjudged(peer.home, "; ".join((missed, *warnings)))
    warning = "; ".join(warnings)
    load_model(path, peer.trainer.model)
    assign(peer.trainer.model, evaluated)
    save_model(path, peer.trainer.model, metadata_in(path) | ({"warning": warning} if warning else {}))
    return warning


def judge_fetched(home: Home, signer: Signer | None = None) -> str:
    """Judge the final model that a member has fetched from the others, because it missed the end of the training.

    The model is treated like a last average: its file may get a warning, and the best average in its place. Returns
    that warning, or an empty text.

    A failure is a warning too: the member has the others' result, whatever has become of its data.
    """
    path = home.run_path / MODEL_FILE
    try:
        if load_charter(home.charter_path).shared_metrics:
            return _match_fetched(Peer.prepare(home, signer=signer, trains=False))
        if (hello := home.run_path / HELLO_FILE).exists():  # Only the script could evaluate, and none is connected.
            evaluates = decode(read_bytes(hello, "what the script has told"))["evaluates"]
            return mark_unjudged(home, "its script missed the end; evaluate the model yourself") if evaluates else ""
        peer = Peer.prepare(home, signer=signer, trains=False)
        load_model(path, peer.trainer.model)
        fetched = flatten(peer.trainer.model)
        chosen = OwnBest(peer).choose(fetched, peer.trainer.evaluate(fetched).get("loss"), is_done=True)
    except P2pflError as error:
        return mark_unjudged(home, str(error))
    warning = "; ".join(chosen.warnings)
    if warning:
        about = {"warning": warning}
        if chosen.earlier is not None:
            about["best_rounds"] = str(chosen.earlier)
        assign(peer.trainer.model, chosen.model)
        save_model(path, peer.trainer.model, metadata_in(path) | about)
    return warning
