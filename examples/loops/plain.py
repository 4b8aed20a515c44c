"""A plain training script, before it joins a federation: `python plain.py INDEX` trains on a third of the digits."""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def network() -> nn.Module:
    """Return a new model."""
    return nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 10))


def main(index: int) -> None:
    """Train, and print the accuracy."""
    images, labels = load_digits(return_X_y=True)
    images, labels = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels)
    loader = DataLoader(TensorDataset(images[index:1500:3], labels[index:1500:3]), batch_size=32, shuffle=True)
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.003)
    for epoch in range(10):
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(inputs), targets)
            loss.backward()
            optimizer.step()
        print(f"epoch {epoch}: loss {loss.item():.3f}", flush=True)
    print(f"accuracy {(model.eval()(images[1500:]).argmax(1) == labels[1500:]).float().mean():.3f}")


if __name__ == "__main__":
    main(int(sys.argv[1]))
