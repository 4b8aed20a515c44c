"""A Lightning module in a federation: `python with_lightning.py INDEX` trains with the folder bank-INDEX."""

import sys

import lightning
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl


class Digits(lightning.LightningModule):
    """An ordinary module, which knows nothing of p2pfl."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the loss of a minibatch."""
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return the optimizer. Lightning makes a new one for each `fit`, and so for each round."""
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


def main(index: int) -> None:
    """Train for an epoch in each round, and print the accuracy."""
    images, labels = load_digits(return_X_y=True)
    images, labels = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels)
    loader = DataLoader(TensorDataset(images[index:1500:3], labels[index:1500:3]), batch_size=32, shuffle=True)
    model = Digits()
    with p2pfl.join(f"bank-{index}", model) as federation:
        for _ in federation:
            lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False).fit(model, loader)
    print(f"accuracy {(model.layers(images[1500:]).argmax(1) == labels[1500:]).float().mean():.3f}")


if __name__ == "__main__":
    main(int(sys.argv[1]))
