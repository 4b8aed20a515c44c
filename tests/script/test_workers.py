"""A worker that imports the script gets what the script got, and asks nobody. The workers are real processes."""

import json
import multiprocessing
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.script import workers
from p2pfl.script.main_guard import NEEDS_GUARD
from p2pfl.script.runner import command_for
from p2pfl.trial.run import Trial
from p2pfl.trial.settings import TrialSettings

WITH_PEER = """
import json, multiprocessing, os, sys
from concurrent.futures import ProcessPoolExecutor
import numpy as np
import p2pfl
from p2pfl.script.links.terms import Terms

Terms.parameters = {}  # These terms have no charter.
if __name__ == "__main__":  # Only the script has a peer, whose totals are three times its values.
    from contextlib import nullcontext
    from unittest import mock
    from p2pfl.script import job_parameters
    from p2pfl.script.sharing import statistics

    peer = mock.Mock(terms=lambda: Terms("", "", {}, []), secure_sum=lambda own: {"rows": 3 * own["rows"]})
    statistics.open_link = lambda *_: nullcontext(peer)
    job_parameters.parameters_of = lambda *_: {"rate": 0.5}
    guarded = p2pfl.union(["of", "the", "script"])

def draw():
    return p2pfl.union([f"class {np.random.randint(10**9)}"])

got = {
    "parameters": p2pfl.parameters("member", job="job"),
    "classes": [draw() for _ in range(2)],
    "rows": p2pfl.secure_sum({"rows": np.random.randint(10**9, size=2)}, folder="member")["rows"].tolist(),
}
p2pfl.save_model({"weight": np.random.rand(2)}, "start.safetensors")

def own():
    return got

def in_worker(function):
    with ProcessPoolExecutor(1, multiprocessing.get_context(sys.argv[1])) as pool:
        return pool.submit(function).result()

def of_own_worker():
    p2pfl.union(["of", "a", "rank"])
    return in_worker(own)

if __name__ == "__main__":
    import late
    saved = os.stat("start.safetensors").st_ino
    text = open(__file__).read()
    with open(__file__, "w") as file:
        file.write("# An edit moves all lines.\\n" + text)
    print(json.dumps([got, in_worker(own), in_worker(of_own_worker), late.own(), in_worker(late.own)]))
    assert os.stat("start.safetensors").st_ino == saved
"""
LATE = """
import random, p2pfl
classes = p2pfl.union([random.randrange(10**9)])
rate = p2pfl.parameters("member", job="job")["rate"]
def own():
    return [classes, rate]
"""
IN_TRIAL = """
import json, multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor
import numpy as np
from sklearn.preprocessing import OneHotEncoder, StandardScaler
import p2pfl

site = sys.argv[1]
classes = p2pfl.union(["cat", site])
part = p2pfl.partition(list(range(30)))
rows = np.random.normal(50, 10, (40, 2))  # A worker has no seed, and draws others.
encoder = p2pfl.fit(OneHotEncoder(), [["old"]] * 9 + [[site]] * 9)
total = p2pfl.secure_sum({"scaler": (StandardScaler(), rows), "sum": rows.sum()})
got = [classes, part, encoder.categories_[0].tolist(), total["scaler"].mean_.tolist(), float(total["sum"])]

def own():
    return got

if __name__ == "__main__":
    model = {"mean": np.zeros(2)}
    federation = p2pfl.join(model=model, total_steps=1)
    for epoch in federation:
        with ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as pool:
            (federation.output / "got.json").write_text(json.dumps([got, pool.submit(own).result()]))
        model["mean"] += 1
        federation.step()
"""
USES_WORKER = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
import p2pfl

def use_worker(method="forkserver"):
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
        pool.submit(int).result()
"""


def run(folder, text, *arguments, launcher=lambda script, arguments: [sys.executable, str(script), *arguments]):
    (folder / "train.py").write_text(text)
    command = launcher(folder / "train.py", arguments)
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def trial_of(folder, text, **settings):
    (folder / "train.py").write_text(text)
    return Trial(
        folder / "trial",
        TrialSettings(folder / "train.py", {"training": {"rounds": 1}}, **settings),
        lambda _: None,
        debug=False,
    )


@pytest.mark.parametrize("method", ["forkserver", pytest.param("spawn", marks=pytest.mark.long)])
def test_a_worker_gets_what_the_script_got_without_a_peer(tmp_path, method):
    (tmp_path / "late.py").write_text(LATE)
    ended = run(tmp_path, WITH_PEER, method)
    assert ended.returncode == 0, ended.stderr
    of_script, of_worker, of_its_worker, late_in_script, late_in_worker = json.loads(ended.stdout)
    assert of_script["parameters"] == {"rate": 0.5}
    assert of_script["classes"][0] != of_script["classes"][1]
    assert of_script == of_worker == of_its_worker
    assert late_in_script == late_in_worker


@pytest.mark.long
def test_the_workers_of_all_copies_in_a_trial_get_what_their_copy_got(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    trial_of(tmp_path, IN_TRIAL, sites=("a", "b", "c"), arguments=("{site}",), peers=3).run()
    got = {file.parts[-3]: json.loads(file.read_text()) for file in tmp_path.glob("trial/*/output/got.json")}
    assert got["federated-b"][0][0] == ["a", "b", "c", "cat"]
    assert got["local-only-b"][0][0] == ["b", "cat"]
    assert [name for name, (of_copy, of_worker) in got.items() if of_copy != of_worker] == []


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_a_members_last_line_names_the_main_guard(tmp_path, method):
    ended = run(tmp_path, f"{USES_WORKER}\nuse_worker({method!r})", launcher=command_for)
    assert ended.stderr.splitlines()[-1] == f"error: {NEEDS_GUARD}"


def test_a_worker_does_not_join(tmp_path):
    joins = "try:\n    p2pfl.join(model=None)\nexcept Exception:\n    if __name__ != '__main__':\n        raise"
    ended = run(tmp_path, f"{USES_WORKER}\n{joins}\nif __name__ == '__main__':\n    use_worker()")
    assert ended.stderr.splitlines()[-1].endswith(NEEDS_GUARD)


def test_a_trial_names_the_main_guard(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(InvalidConfig, match=r"__name__.*num_workers"):
        trial_of(tmp_path, f"{USES_WORKER}\nuse_worker()").run()


def test_a_worker_makes_no_call_that_the_script_has_not_made(tmp_path):
    calls = "p2pfl.union([1])\nif __name__ == '__main__':\n    use_worker()\np2pfl.union([2])"
    ended = run(tmp_path, f"{USES_WORKER}\n{calls}")
    assert "make that call before any worker starts" in ended.stderr.splitlines()[-1]


def test_a_worker_asks_no_peer_for_what_the_record_lacks(monkeypatch):
    monkeypatch.setattr(multiprocessing.current_process(), "_inheriting", True, raising=False)
    sent = []
    with pytest.raises(InvalidConfig, match="the script has not made"):
        workers.as_in_script("another sum", lambda: sent.append("values"))
    assert not sent


def test_no_other_user_can_read_the_record():
    workers.as_in_script("totals", lambda: 7)
    record = Path(os.environ[workers.RECORD]).stat()
    assert stat.S_IMODE(record.st_mode) == 0o600
    if sys.platform == "linux":
        assert record.st_nlink == 0
