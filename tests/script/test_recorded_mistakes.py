"""A script's mistakes as records: where they are stored, and who shows them."""

import json
import subprocess
import sys

import numpy as np
import pytest

from p2pfl import Consortium, ScriptWarning, save_model
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.mistakes_file import MAX_CHARACTERS, MAX_OF_KIND, Mistake, add_mistake, read_mistakes
from p2pfl.script import warning
from p2pfl.script.links import peer_link
from p2pfl.script.links.opening import open_link
from tests.living import BANKS, PATIENCE, Living, make_consortium

ODD = Mistake("odd", "round {round} is odd", "mend it")


def test_records_are_bounded_and_never_bring_back_a_cleaned_run(tmp_path):
    for round in (0, *range(9)):
        add_mistake(tmp_path, ODD.format(round=round))
    add_mistake(tmp_path, Mistake("long", "\x1b" * 9999, ""))
    *odd, long = read_mistakes(tmp_path)
    assert odd == [ODD.format(round=round) for round in range(MAX_OF_KIND)]
    assert long.problem == "\N{REPLACEMENT CHARACTER}" * MAX_CHARACTERS
    add_mistake(tmp_path / "cleaned", ODD)
    assert not (tmp_path / "cleaned").exists()


def test_a_mistake_before_joining_waits_for_the_job(monkeypatch):
    monkeypatch.setattr(warning, "_destination", warning._Destination())
    with pytest.warns(ScriptWarning, match=r"^p2pfl.join: round 1 is odd; mend it$"):
        warning.warn(ODD.format(round=1))
    recorded = []
    warning.record_with(recorded.append)
    assert recorded == [ODD.format(round=1)]


def propose(folder):
    save_model({name: np.zeros(2, np.float32) for name in ("slopes", "intercept")}, folder / "start.safetensors")
    return Consortium(folder / "bank-a").propose(
        task="script", start=str(folder / "start.safetensors"), training={"rounds": 2}
    )


def test_a_script_that_names_only_its_folder_takes_the_one_waiting_job(tmp_path, monkeypatch):
    make_consortium(tmp_path, BANKS[:3])
    monkeypatch.setattr(peer_link, "open_link", lambda _, job: job)
    with pytest.raises(InvalidConfig, match="no job waits"):
        open_link(tmp_path / "bank-a", None)
    job = propose(tmp_path)
    assert open_link(tmp_path / "bank-a", None) == job.id
    propose(tmp_path)
    with pytest.raises(InvalidConfig, match="choose one"):
        open_link(tmp_path / "bank-a", None)


SCRIPT = """
import sys, numpy, p2pfl
model = {name: numpy.zeros(2, "float32") for name in ("slopes", "intercept")}
with p2pfl.join(sys.argv[1], model) as federation:
    for _ in federation:
        model["slopes"] += 0.1
        if sys.argv[1] != "bank-a":
            model["intercept"] += 0.1
"""


@pytest.mark.long
def test_only_the_mistaken_member_has_the_record_until_it_cleans(p2pfl, tmp_path):
    with Living(make_consortium(tmp_path, BANKS[:3])) as living:
        living.start()
        job = propose(tmp_path)
        living.approve(job)
        scripts = [subprocess.Popen([sys.executable, "-W", "ignore", "-c", SCRIPT, name]) for name in BANKS[:3]]
        assert [script.wait(PATIENCE) for script in scripts] == [0, 0, 0]
    assert [len(Consortium(name).job(job.id).mistakes) for name in BANKS[:3]] == [1, 0, 0]
    assert "WARNING on your script" in p2pfl("jobs", "bank-a").out
    assert "but not intercept" in p2pfl.well("jobs", "bank-a", job.id)
    assert json.loads(p2pfl.well("jobs", "bank-a", job.id, "--json"))["mistakes"][0]["kind"] == "array-not-averaged"
    p2pfl.well("clean", "bank-a", job.id, "--yes")
    assert not job.mistakes
