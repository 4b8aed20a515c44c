"""Gives the job's initial weights to a trainer's reference model, such as that of TRL's `DPOTrainer`.

The trainer has copied it from the model before the callback joins. A reference with other weights is meant to differ.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.learning.tensors.raw_torch import tensor_of
from p2pfl.script.mistakes.overwritten import SAMPLE_SIZE, differing_keys
from p2pfl.script.mistakes.samples import Samples, arrays_of, samples_of
from p2pfl.script.mistakes.stale_copy import is_copy, is_random_half, samples_of_initial
from p2pfl.script.model.shards import copy_into
from p2pfl.script.session import Session
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake

STALE_REFERENCE = Mistake(
    "stale-reference",
    "the trainer's reference is {what}, but the job starts from other weights",
    "{step}",
    caller="p2pfl",
)


def renew_references(session: Session, trainer: Any) -> None:
    """Call it at all ranks, while the model still has the script's own weights."""
    model = session.weights.model
    modules = [each for each in vars(trainer).values() if isinstance(each, nn.Module) and each is not model]
    modules = [each for each in modules if not set(each.parameters()) <= set(model.parameters())]
    if not session.training.rounds or not (modules or hasattr(trainer, "ref_model")):
        return
    own = samples_of(model, arrays_of(model), SAMPLE_SIZE)
    # Each rank must decide alike, but samples only its own shards.
    copies = [each for each in modules if not session.at_any_rank(not is_copy(each, model, own))]
    states = [arrays_of(each) for each in copies]

    @torch.no_grad()
    def load(tensors: Mapping[str, RawTensor]) -> None:
        for key, raw in tensors.items():
            for state in states:
                if key in state and tuple(state[key].shape) == tuple(raw.shape):  # A personal tensor may differ.
                    copy_into(state[key], tensor_of(raw))

    if copies and session.ranks is not None:
        session.ranks.share(session.initial_model(), load)
    elif copies:
        load(session.initial_model())
    if session.is_first_rank and getattr(trainer, "beta", None) != 0:  # With 0, GRPO needs no reference.
        _stop_if_fixed(session, trainer, own, has_copy=bool(copies))


def _stop_if_fixed(session: Session, trainer: Any, own: Samples, *, has_copy: bool) -> None:
    """Stop for a reference that has no weights to replace."""
    has_none = getattr(trainer, "ref_model", ...) is None
    keys = [key for key in own if not is_random_half(key)]
    if getattr(trainer.args, "precompute_ref_log_probs", False) and (has_none or has_copy):
        what = "precomputed with the script's own weights"
        step = f"load {session.terms.initial} into the model before you make the trainer"
    elif has_none and not any(".ref." in key for key in own):  # The initial model would also fill the adapter `ref`.
        what, keys = "the model without its adapters", [key for key in keys if "lora_" in key]
        step = "merge the earlier adapters into the base with merge_and_unload, and propose a job with new adapters"
    else:
        return
    if keys and differing_keys(own, samples_of_initial(session.weights.model, session.initial_model(), keys)):
        stop(STALE_REFERENCE.format(what=what, step=step))
