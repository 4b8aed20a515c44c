"""A client that was written for Flower, as a task. Use it as `with_flower.py:Digits`."""

from collections.abc import Mapping
from typing import Any

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn

import p2pfl

with p2pfl.FlowerTask.imports():  # so that this works without the package flwr, too
    from flwr.client import NumPyClient


def network() -> nn.Module:
    """Return a new model."""
    return nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 10))


class Client(NumPyClient):
    """The client, as Flower runs it."""

    def __init__(self, train: tuple[Tensor, Tensor], test: tuple[Tensor, Tensor]) -> None:
        self.net, self.train, self.test = network(), train, test

    def get_parameters(self, config: dict[str, Any]) -> list[Any]:
        """Return the model as arrays."""
        return [value.numpy() for value in self.net.state_dict().values()]

    def set_parameters(self, parameters: list[Any]) -> None:
        """Load arrays into the model."""
        self.net.load_state_dict(dict(zip(self.net.state_dict(), map(torch.tensor, parameters), strict=True)))

    def fit(self, parameters: list[Any], config: dict[str, Any]) -> tuple[list[Any], int, dict[str, float]]:
        """Train for an epoch."""
        self.set_parameters(parameters)
        images, labels = self.train
        optimizer = torch.optim.SGD(self.net.train().parameters(), lr=0.1, momentum=0.9)
        for chosen in torch.randperm(len(labels)).chunk(16):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(self.net(images[chosen]), labels[chosen])
            loss.backward()
            optimizer.step()
        return self.get_parameters(config), len(labels), {"train_loss": loss.item()}

    def evaluate(self, parameters: list[Any], config: dict[str, Any]) -> tuple[float, int, dict[str, float]]:
        """Return the loss and the accuracy on held-out images."""
        self.set_parameters(parameters)
        images, labels = self.test
        outputs = self.net.eval()(images)
        accuracy = (outputs.argmax(1) == labels).float().mean().item()
        return nn.functional.cross_entropy(outputs, labels).item(), len(labels), {"accuracy": accuracy}


class Digits(p2pfl.FlowerTask):
    """All that p2pfl needs in addition: the model, and what `client_fn` did."""

    def model(self) -> nn.Module:
        """Return a new model."""
        return network()

    def client(self, settings: Mapping[str, Any]) -> Any:
        """Return the client with this peer's share of the digits."""
        images, labels = load_digits(return_X_y=True)
        images, labels = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels)
        share = slice(settings.get("index", 0), 1500, settings.get("peers", 1))
        return Client((images[share], labels[share]), (images[1500:], labels[1500:])).to_client()
