"""A site of `same_rows.py`, which overfits with a perceptron and Adam. As a program, it is that site's script."""

import sys

import numpy as np

import p2pfl

EPOCHS = 24
ROWS = 200
WRONG_LABELS = 0.15


class Site:
    """The `seed` gives all sites the same training rows and initial weights. Each has its own batches and test rows."""

    def __init__(self, site: int, seed: int) -> None:
        random = np.random.default_rng(seed)
        inputs = random.normal(size=(ROWS + 3000, 20))
        labels = (inputs @ random.normal(size=20) > 0) ^ (random.random(len(inputs)) < WRONG_LABELS)
        self._train = inputs[:ROWS], labels[:ROWS]
        self._test = inputs[ROWS + site :: 3], labels[ROWS + site :: 3]
        first = random.normal(size=(20, 128)) / 8
        self.model = {"first": first, "bias": np.zeros(128), "second": random.normal(size=128) / 20}
        self._moments = dict.fromkeys(self.model, (0, 0))
        self._batches = np.random.default_rng([seed, site])
        self._steps = 0

    def evaluate(self, model: dict[str, np.ndarray]) -> dict[str, float]:
        inputs, labels = self._test
        logits = np.maximum(inputs @ model["first"] + model["bias"], 0) @ model["second"]
        loss = np.logaddexp(0, np.where(labels, -logits, logits)).mean()
        return {"accuracy": np.mean((logits > 0) == labels), "loss": loss, "examples": len(labels)}

    def train_epoch(self) -> None:
        model = self.model
        for batch in np.array_split(self._batches.permutation(ROWS), 12):
            inputs, labels = (each[batch] for each in self._train)
            hidden = np.maximum(inputs @ model["first"] + model["bias"], 0)
            errors = (0.5 + np.tanh(hidden @ model["second"] / 2) / 2 - labels) / len(batch)
            back = np.outer(errors, model["second"]) * (hidden > 0)
            self._steps += 1
            for name, gradient in (("first", inputs.T @ back), ("bias", back.sum(0)), ("second", hidden.T @ errors)):
                model[name] -= 0.01 * self._adam(name, gradient)

    def _adam(self, name: str, gradient: np.ndarray) -> np.ndarray:
        mean, squares = self._moments[name]
        mean, squares = self._moments[name] = 0.9 * mean + 0.1 * gradient, 0.999 * squares + 0.001 * gradient**2
        return mean / (1 - 0.9**self._steps) / (np.sqrt(squares / (1 - 0.999**self._steps)) + 1e-8)


if __name__ == "__main__":
    own = Site("abc".index(sys.argv[1]), int(sys.argv[2]))
    federation = p2pfl.join(model=own.model, evaluate=own.evaluate, total_steps=EPOCHS)
    for _ in federation:
        own.train_epoch()
        federation.step()
