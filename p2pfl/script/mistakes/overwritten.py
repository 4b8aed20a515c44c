"""Says what the job's initial model has overwritten in a script's model.

Trainable weights nearly always differ, because each script draws its own. They are known to be pretrained only if the
scales of their normalization layers have left 1, where those of the initial model still are.
"""

from collections.abc import Collection

import numpy as np

from p2pfl.script.mistakes.samples import Samples
from p2pfl.script.warning import Mistake, some

SAMPLE_SIZE = 1024
_ROUNDING = 2.0**-8
"""The relative error of bfloat16, in which the initial model may be stored."""
_SMALLEST = 2.0**-24
"""Smaller values are 0 in float16."""
_FEWEST_SCALES = 4

_OVERWRITTEN = Mistake(
    "weights-overwritten",
    "the job's initial model has replaced this script's {what} {keys} by other values",
    "if the script's were the right ones, write its model with p2pfl.save_model after loading them, and propose a job "
    "with that file as --start; if the job's are, load them in the script too",
)


def differing_keys(own: Samples, given: Samples) -> list[str]:
    """Return the tensors that differ by more than rounding."""
    common = [key for key in own if key in given and own[key].shape == given[key].shape]
    return [key for key in common if not np.allclose(given[key], own[key], _ROUNDING, _SMALLEST, equal_nan=True)]


def replaced_constants(
    own: Samples, given: Samples, constant: Collection[str], trained: Collection[str]
) -> Mistake | None:
    """Return the mistake if a model had the samples `own`, and now has `given`, with other `constant` ones."""
    keys = [key for key in differing_keys(own, given) if key in constant and not _is_unused_head(key, trained)]
    return _OVERWRITTEN.format(what="frozen or constant", keys=some(keys)) if keys else None


def lost_pretraining(own: Samples, given: Samples, trained: Collection[str]) -> Mistake | None:
    keys = [key for key in differing_keys(own, given) if key in trained]
    if any(given[key].size >= _FEWEST_SCALES and np.all(given[key] == 1) and np.ptp(own[key]) for key in keys):
        return _OVERWRITTEN.format(what="pretrained", keys=some(keys))
    return None


def _is_unused_head(key: str, trained: Collection[str]) -> bool:
    """Return whether PEFT trains a copy of this frozen tensor in its place. A new head differs between members."""
    module, is_original, _ = key.partition(".original_module.")
    return bool(is_original) and any(each.startswith(f"{module}.modules_to_save.") for each in trained)
