"""A member's script for the monthly recipe. Its network is far too large for its rows, and so overfits."""

import sys

import torch

import p2pfl


def network():
    return torch.nn.Sequential(torch.nn.Linear(20, 128), torch.nn.ReLU(), torch.nn.Linear(128, 2))


def evaluate(model, inputs, labels):
    with torch.no_grad():
        logits = model(inputs)
    return {
        "accuracy": (logits.argmax(1) == labels).float().mean().item(),
        "loss": torch.nn.functional.cross_entropy(logits, labels).item(),
        "examples": len(labels),
    }


def main(site):
    rows = torch.load(f"{site}.pt")
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*rows["train"]), batch_size=16, shuffle=True)
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    federation = p2pfl.join(model=model, evaluate=lambda model: evaluate(model, *rows["held_out"]))
    for _ in federation:
        for inputs, labels in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
        if federation.step():
            torch.save(model.state_dict(), federation.output / "model.pt")


if __name__ == "__main__":
    main(sys.argv[1])
