"""Write the made-up tables of the tutorial into a folder: python examples/loans.py FOLDER.

a.csv, b.csv and c.csv are three banks' loans, each with customers of another kind. new.csv has loans that none knows.
"""

import sys
from pathlib import Path

import numpy as np

from p2pfl.learning.credit import SEGMENTS, draw_credits

folder = Path(sys.argv[1] if len(sys.argv) > 1 else ".")
folder.mkdir(parents=True, exist_ok=True)
random = np.random.RandomState(0)
for name, kinds, rows in (("a", (0, 1), 600), ("b", (1, 2), 900), ("c", (2, 3), 1200), ("new", range(SEGMENTS), 2000)):
    loans = draw_credits(random.choice(kinds, rows).astype(np.int64), random)
    # For survival studies: the months until a loan defaulted, or else until it was repaid.
    until_default = np.ceil(loans["months"] * random.beta(1.2, 2.0, rows)).astype(int)
    loans["observed"] = np.where(loans["default"] == "yes", until_default, loans["months"])
    loans.to_csv(folder / f"{name}.csv", index=False)
    print(f"{folder / name}.csv: {rows} rows")
