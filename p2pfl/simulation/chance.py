"""The randomness of simulations. Each use has a stream of its own, so that a draw for one never changes another."""

import hashlib
import random


def stream(seed: int, name: str) -> random.Random:
    """Return a source of randomness that is determined by the seed and this name."""
    digest = hashlib.sha256(f"{seed}/{name}".encode()).digest()
    return random.Random(int.from_bytes(digest, "big"))  # noqa: S311 - chance, not secrets
