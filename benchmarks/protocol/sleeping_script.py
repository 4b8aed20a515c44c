"""A training script whose steps sleep, so that several sites on one machine each have the speed that they state.

Usage: p2pfl run sleeping_script.py -- WEIGHTS STEP_SECONDS

Only the first rows of its matrix are used, so a step takes little processor time at any size. All weights change.
"""

import sys
import time

import torch

import p2pfl

INPUTS = 100
CLASSES = 2


class Model(torch.nn.Module):
    """A linear classifier in the first rows of a matrix."""

    def __init__(self, weights: int) -> None:
        super().__init__()
        self.matrix = torch.nn.Parameter(0.01 * torch.randn(weights // INPUTS, INPUTS))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the logits."""
        return inputs @ self.matrix[:CLASSES].T


def main(weights: int, step_seconds: float) -> None:
    """Train."""
    torch.manual_seed(0)
    model = Model(weights)
    inputs = torch.randn(2400, INPUTS)
    labels = (inputs[:, :5].sum(1) > 0).long()
    train = torch.utils.data.TensorDataset(inputs[400:], labels[400:])
    loader = torch.utils.data.DataLoader(p2pfl.partition(train), batch_size=32, shuffle=True)

    def evaluate(model: Model) -> dict[str, float]:
        return {"accuracy": (model(inputs[:400]).argmax(1) == labels[:400]).float().mean().item()}

    federation = p2pfl.join(model=model, evaluate=evaluate)
    for _ in federation:
        began = time.monotonic()
        with torch.no_grad():
            model.matrix *= 0.999
            for step, (batch, targets) in enumerate(federation.batches(loader), start=1):
                errors = model(batch).softmax(1) - torch.nn.functional.one_hot(targets, CLASSES)
                model.matrix[:CLASSES] -= 0.02 * errors.T @ batch / len(batch)
                time.sleep(max(0.0, began + step * step_seconds - time.monotonic()))
        federation.step()


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
