"""Trains a CNN with DP-SGD on handwritten digits. Try it with `p2pfl run examples/private.py --epsilon 3`."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import p2pfl

digits = load_digits()
images = torch.tensor(digits.images / 8 - 0.6, dtype=torch.float32).unsqueeze(1)  # by constants, not by the data's mean
labels = torch.tensor(digits.target)
is_test = torch.rand(len(labels)) < 0.2  # A coin for each row, so that no row moves another into the training set.
train_set = p2pfl.partition(TensorDataset(images[~is_test], labels[~is_test]))

model = nn.Sequential(nn.Conv2d(1, 8, 3), nn.GroupNorm(2, 8), nn.Tanh(), nn.Flatten(), nn.Linear(8 * 6 * 6, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)  # Clipped gradients are short, and need a high rate.


@torch.no_grad()
def test(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the metrics on the test set. They stay with this member."""
    outputs = model(images[is_test])
    targets = labels[is_test]
    return {"accuracy": (outputs.argmax(1) == targets).float().mean(), "loss": cross_entropy(outputs, targets)}


with p2pfl.join(model=model, keep=[optimizer], evaluate=test) as federation:
    private = federation.private(train_set, loss=cross_entropy)
    for _round in federation:
        for _ in private:  # draws a batch, and sets each .grad
            optimizer.step()

torch.save(model.state_dict(), federation.output / "digits.pt")
