"""How often a trial reports a gain among sites with the same training rows, and whether its peers end with one model.

    python benchmarks/same_rows.py      # about two minutes

Three sites train a perceptron in numpy with Adam on the same 200 rows, of which 15% have a wrong label, and so overfit.
Each draws its own batches, and tests on 1,000 rows of its own. Each trial has other rows and initial weights.
Federating adds no data here, so a gain comes from chance, from selection, or from averaging itself.

Simulated trials take plain means in one process, and use the trial's own comparison. Real ones have default settings.
"""

import argparse
import copy
import json
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

import numpy as np
from harness.calibration import report
from learning import same_rows_site
from learning.same_rows_site import EPOCHS, Site

from p2pfl.core.terms import TrainingTerms
from p2pfl.node.disk.run_files import MODEL_FILE, PEERS_FOLDER
from p2pfl.node.disk.tensor_file import tensors_digest
from p2pfl.script.comparison import Comparison, Curve

MOST_GAINS = 0.05
ROUNDS = 8
SITES = "abc"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--simulated", type=int, default=100)
    parser.add_argument("--real", type=int, default=10)
    arguments = parser.parse_args()
    simulated = Counter(name for seed in range(arguments.simulated) for name in simulate_trial(seed))
    print(f"of {arguments.simulated} simulated trials: {dict(simulated)}", flush=True)
    real: Counter[str] = Counter()
    for seed in range(arguments.real):
        with tempfile.TemporaryDirectory() as folder:
            real.update(run_trial(Path(folder), seed))
    gains = (simulated["gains"] + real["gains"]) / (arguments.simulated + arguments.real)
    targets = {name: {"value": real[name], "target": 0, "met": not real[name]} for name in ("weights differ", "fails")}
    targets["gains"] = {"value": gains, "target": MOST_GAINS, "met": gains <= MOST_GAINS}
    report("same_rows", {"simulated": simulated, "real": real}, targets)


def simulate_trial(seed: int) -> set[str]:
    """Return the outcomes that a trial would report for any of its sites."""
    alone, federated = ([Site(site, seed) for site in range(len(SITES))] for _ in range(2))
    curves: list[dict[str, Curve]] = [{"local-only": {}, "federated": {}} for _ in SITES]
    for rounds in range(1, ROUNDS + 1):
        for site in (*alone, *federated):
            for _ in range(EPOCHS // ROUNDS):
                site.train_epoch()
        average = {name: np.mean([site.model[name] for site in federated], axis=0) for name in federated[0].model}
        for own, site, rows in zip(alone, federated, curves, strict=True):
            site.model = copy.deepcopy(average)
            rows["local-only"][rounds] = own.evaluate(own.model)
            rows["federated"][rounds] = site.evaluate(average)
    training = TrainingTerms(rounds=ROUNDS)
    return {gain.outcome for rows in curves if (gain := Comparison(rows).gain(training, len(SITES)))}


def run_trial(folder: Path, seed: int) -> set[str]:
    """Return the outcomes that a real trial reports for any of its sites, and what is wrong with it."""
    shutil.copy(same_rows_site.__file__, folder / "train.py")
    options = ["--sites", ",".join(SITES), "--rounds", str(ROUNDS), "--run", "trial", "--", "{site}", str(seed)]
    command = [sys.executable, "-m", "p2pfl", "run", "train.py", *options]
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if not (comparison := folder / "trial/comparison.json").exists():
        raise RuntimeError(ended.stdout + ended.stderr)
    outcomes = {verdict["outcome"] for verdict in json.loads(comparison.read_text())["verdicts"].values()}
    if len({tensors_digest(folder / "trial" / PEERS_FOLDER / site / MODEL_FILE) for site in SITES}) > 1:
        outcomes.add("weights differ")
    if ended.returncode:
        outcomes.add("fails")
    return outcomes


if __name__ == "__main__":
    main()
