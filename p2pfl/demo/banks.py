"""Writes the README's three tables into the working folder: python -m p2pfl.demo.banks.

The loans are synthetic. Their risk also depends on the district, of which the small bank has only a few loans each.
"""

import sys
from pathlib import Path

import numpy as np

from p2pfl.learning.credit import draw_credits

BANKS = {"north": ((1, 2), 16_000), "south": ((2, 3), 10_000), "east": ((0, 1), 2000)}
"""Each bank's segments of customers, and its number of loans."""
DISTRICTS = 320


def write_banks(folder: Path) -> None:
    """Write a CSV file for each bank, each with its columns in another order. Exit if one of the files exists."""
    paths = [folder / f"{name}.csv" for name in BANKS]
    if existing := [path for path in paths if path.exists()]:
        sys.exit(f"error: {existing[0]} exists already; run this in another folder")
    random = np.random.RandomState(0)
    risks = random.uniform(-2.5, 2.5, DISTRICTS)
    # Failed loans come more often from risky districts. By Bayes' rule, `risks` then adds to the log-odds of a default.
    chances = [np.exp(sign * risks / 2) for sign in (1, -1)]
    for path, (segments, rows) in zip(paths, BANKS.values(), strict=True):
        loans = draw_credits(random.choice(segments, rows).astype(np.int64), random)
        if_failed, if_repaid = (random.choice(DISTRICTS, rows, p=each / each.sum()) for each in chances)
        loans["district"] = [f"district {code}" for code in np.where(loans["default"] == "yes", if_failed, if_repaid)]
        loans[random.permutation(loans.columns)].to_csv(path, index=False)


if __name__ == "__main__":
    write_banks(Path())
