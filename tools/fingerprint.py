"""Prints one hash for each simulated run, over every input and effect of every peer.

Equal output before and after a change, on one machine, means that the protocols behave the same in these runs:

    make -s fingerprint > before.txt; change the code; make -s fingerprint | diff before.txt -
"""

import hashlib
from collections.abc import Iterator

from p2pfl.simulation.faults import Lie, Schedule
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.replay import run_traced
from p2pfl.simulation.standard import Case


def cases() -> Iterator[tuple[str, Case]]:
    """Yield named runs that cover each lie and each kind of sum."""
    for lie in sorted(LIES):
        yield f"lie {lie}", Case(1, "none", Schedule((Lie(0.0, 1, lie, (2,)),)), peers=4, rounds=2)
    for seed in (1, 2):
        yield f"hostile {seed}", Case(seed, "hostile", rounds=2)
    for lie in ("few", "omit", "rush", "idle"):
        yield f"{lie} among five", Case(3, "none", Schedule((Lie(0.0, 1, lie, (2,)),)), peers=5, group=5, rounds=2)
    yield "stars", Case(1, topology="ring", rounds=2)
    yield "unmasked", Case(1, masked=False, rounds=2)
    yield "16 bits", Case(1, bits=16, rounds=2)
    yield "norm check", Case(1, measured=True, clip_norm=1.0, rounds=2)
    yield "unequal speeds", Case(1, "unequal", peers=4, rounds=2)


if __name__ == "__main__":
    for name, case in cases():
        (_settings, *lines), _ = run_traced(case)
        print(hashlib.sha256("\n".join(lines).encode()).hexdigest()[:16], len(lines), name, flush=True)  # noqa: T201
