"""Takes a script's job from proposal to export, with real peers and the commands that members type."""

import subprocess
import sys
from contextlib import ExitStack

import numpy as np
from safetensors.numpy import load_file

from p2pfl import save_model
from p2pfl.core.charter import ConsortiumCharter
from tests.living import Living, make_consortium
from tests.released.answers import output
from tests.released.checkouts import python

TARGETS = {"bank-a": 1.0, "bank-b": 2.0, "bank-c": 6.0}
"""Each member's only example. No member alone, and no two, have the mean of all three."""
START = np.array([[0.5, -1.0]], np.float32)
ROUNDS = 3
SCRIPT = """
import sys, torch, p2pfl
from safetensors.torch import save_file
model = torch.nn.Linear(2, 1, bias=False)
with p2pfl.join(model=model) as federation, torch.no_grad():
    for round in federation:
        model.weight += 0.1 * (float(sys.argv[1]) - model.weight)
save_file(model.state_dict(), "trained.safetensors")
"""


def verify_script_job(folder, environments, propose=None):
    """Check that all three scripts, and the export of the proposer bank-a, end with the weights of FedAvg.

    `environments` has, by member, the variables of a `checkout` under which its peer, commands and script run.
    """
    _, weights = run_script_job(folder, environments, TARGETS, propose=propose)
    mean = np.mean(list(TARGETS.values()))
    np.testing.assert_allclose(weights, mean + 0.9**ROUNDS * (START - mean), atol=1e-3)


def run_script_job(folder, environments, targets, *options, forwarding=None, propose=None, code=SCRIPT, weight=START):
    """Return the job with these further options of `propose`, and the weights with which all members have ended.

    A function `propose` replaces that command. It gets the proposer's `Consortium` and the start file.
    """
    homes = make_consortium(folder, tuple(targets), ConsortiumCharter(name="banks", forwarding=forwarding))
    script, start, exported = folder / "train.py", folder / "start.safetensors", folder / "model.safetensors"
    script.write_text(code)
    save_model({"weight": weight}, start)

    def command(name, verb, *words):
        if name in environments:
            python(environments[name], "-m", "p2pfl", verb, homes[name], *words)
        else:  # In this process, because imports take most of a command's time.
            output(verb, *map(str, (homes[name], *words)))

    with Living(homes, environments) as living, ExitStack() as cleanup:
        proposer = living.start()["bank-a"]
        if propose is None:
            command("bank-a", "propose", "--start", start, "--rounds", str(ROUNDS), *options)
        else:
            propose(proposer, start)
        (job,) = proposer.jobs()
        for name in list(targets)[1:]:
            command(name, "approve", living.job(name, job).id, "--yes")
        scripts = []
        for name, target in targets.items():
            words = [sys.executable, "-m", "p2pfl", "run", script, "--config", ".", "--", str(target)]
            scripts.append(cleanup.enter_context(subprocess.Popen(words, cwd=homes[name], env=environments.get(name))))
            cleanup.callback(scripts[-1].terminate)

        def have_ended():
            codes = [each.poll() for each in scripts]
            assert not any(codes), "a script has failed, and the others would wait for it"
            return None not in codes

        living.until(have_ended, "the scripts have ended")
        assert living.finish(job).state == "done"
        command("bank-a", "export", exported)

    weights = load_file(exported)["weight"]
    for home in homes.values():
        np.testing.assert_array_equal(load_file(home / "trained.safetensors")["weight"], weights)
    return job, weights
