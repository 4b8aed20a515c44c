"""A member's script for `test_shared_values.py`: FOLDER PLACE ROWS KILLED_IN. Its best average is that of round 2."""

import json
import os
import signal
import sys

import numpy as np

import p2pfl

folder = sys.argv[1]
place, rows, killed_in = map(int, sys.argv[2:])
own = {"rows": rows, "pairs": np.eye(1000, dtype=np.int64) * place}
totals = p2pfl.secure_sum(own, folder=folder) if rows else own
model = {"body": np.zeros(2, np.float32), "head": np.zeros(1, np.float32)}


def validate(model):
    return {"loss": 1e6 * (abs(round(float(model["body"][0]), 3) - 0.2) + place / 7), "examples": place + 1}


with p2pfl.join(folder, model, evaluate=validate) as federation:
    for number in federation:
        if number == killed_in:
            os.kill(os.getpid(), signal.SIGKILL)  # Its peer ends with it.
        old = federation.model
        federation.model = {"body": old["body"] + 0.1, "head": old["head"] + place}

result = {name: float(values[0]) for name, values in federation.model.items()}
result |= {"rows": int(totals["rows"]), "pairs": int(totals["pairs"].sum()), "metrics": dict(federation.metrics)}
sys.stdout.write(json.dumps(result))
