"""Finds the parameters of a torch model that no optimizer trains, such as an EMA. They are not extrapolated."""

from p2pfl.learning.loading.weights import unwrapped
from p2pfl.script.model.weights import Weights
from p2pfl.script.optimizers.state import optimizers_of


def untrained_keys(weights: Weights) -> set[str]:
    """Return their keys. `requires_grad` decides only if no optimizer is known, since many an EMA leaves it on."""
    parameters = dict(unwrapped(weights.model).named_parameters(remove_duplicate=False))
    optimizers = optimizers_of(weights.model, weights.keep)
    trained = {each for optimizer in optimizers for group in optimizer.param_groups for each in group["params"]}
    trained = trained or {each for each in parameters.values() if each.requires_grad}
    return {key for key, each in parameters.items() if each not in trained}
