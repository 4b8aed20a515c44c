"""Each benchmark runs at a tiny size, and ends with its line of JSON. No figure is judged: tests measure no speed."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

FOLDER = Path(__file__).resolve().parents[1] / "benchmarks"
TINY = {
    "accuracy": "--only gaps stress wider harm --programs noisy-adam clamped-tight cancer --cells 1 --seeds 1",
    "channel": "--megabytes 2 --repeats 1",
    "compressed_updates": "--rounds 2 --programs cnn",
    "contributions": "--splits 1 --members 3",
    "deaths": "",
    "dense": "--peers 10,100 --repeats 1",
    "engines": "--only 'ring of 8'",
    "gpu": "--device cpu --peers 10 --repeats 1 --steps 1",
    "jobs": "--parameters 100000 --rounds 3 --only training",
    "star_draw": "--only draw traffic --graphs ring8 --seeds 1",
    "last_sum": "--graphs path --rounds 2",
    "leaks": "--only credits --seeds 1 --rows 600 --rounds 3",
    "least_squares": "--repeats 1 --rounds 3 --tracking-rounds 3",
    "many_rounds": "",
    "masks": "--parameters 100000 --repeats 1",
    "members": "--members 8",
    "moshpit": "--restarts 2",
    "noisy_studies": "--draws 2 --large-draws 0 --only 'skewed.*epsilon 3'",
    "forwarders": "--megabytes 2 --repeats 1 --delay 0.005",
    "own_statistics": "--rounds 1 --steps 1 --seeds 1 --trials 0 --only-digits",
    "papers": "--restarts 1",
    "paths": "--megabytes 4 --repeats 1 --round-trip 0.02 --rate 5 --only relay",
    "personalized": "--rows 2000",
    "plain_loop": "--peers 3 --repeats 1 --parts resnet,tiers",
    "differing_sites": "--only codes --epochs 2",
    "pooled_fit": "--rows 2000 --columns 10 --repeats 1",
    "private_step": "--repeats 1 --only linear",
    "private_trainers": "--rounds 1 --only '128, 64'",
    "ranks": "--megabytes 1 --rounds 2",
    "real_tables": "--seeds 1 --only progression",
    "round": "--repeats 1",
    "same_rows": "--simulated 1 --real 1",
    "scoring": "--people 600 --columns 5 --requests 8 --clients 4 --trees 2",
    "script_mistakes": "--rounds 2 --every 50",
    "script_passing": "--megabytes 4 --rounds 2",
    "script_round": "--millions 0.5 --gigabytes 0.04 --rounds 8 --repeats 1",  # Only tensors over 1 MiB go by hash.
    "script_wait": "--shapes small --mbits 0 --rounds 3 --training-seconds 0 --timeline",
    "secure_round": "--parameters 0.01 --rounds 2 --only 4_peers_aes_masked.*dropouts$",
    "sites": "--seeds 1 --rounds 1 --graph-rounds 1",
    "stable_compression": "--rounds 4",
    "startup": "--repeats 3",
    "studies": "--scale 50 --tables progression --splits 2",
    "study_kinds": "--rows 20000",
    "study_methods": "--rows 4000",
    "survey": "--values 100 --repeats 1",
    "tables": "--rows 10000 --columns 50",
    "transfers": "--trees 2",
    "trial": "--peers 3 --rounds 1 --seconds 0.1",
    "trial_replay": "--parts speed",
    "vertical": "match tenfold openmined cores tree --ids 2000 --scale 20",
    "vertical_limits": "--only wage",
    "vertical_rows": "--people 3000 --rows 6000",
    "vertical_values": "--only diabetes --people 1000",
    "waits": "--only digits --repeats 1",
}
"""The arguments of each benchmark."""
NOT_RUN = {"large_tables", "link_soak", "natural_sites", "unit_warnings"}
"""Programs that other benchmarks import, and that have no run of their own here."""


def test_each_benchmark_has_a_tiny_size():
    assert {path.stem for path in FOLDER.glob("[a-z]*.py")} - NOT_RUN == TINY.keys()


def test_the_index_has_a_line_for_each_file():
    listed = re.findall(r"(?m)^\| `(\w+\.py)`", (FOLDER / "README.md").read_text("utf-8"))
    assert sorted(listed) == sorted(path.name for path in FOLDER.rglob("[a-z]*.py"))


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", TINY)
def test_a_benchmark_ends_with_its_figures_and_targets(name, tmp_path):
    command = [sys.executable, FOLDER / f"{name}.py", *shlex.split(TINY[name])]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    result = json.loads(ended.stdout.splitlines()[-1])
    assert result["benchmark"].replace("-", "_") == name  # `real_tables.py` was released as "real-tables".
    assert result["figures"] or result["targets"]
    for target in result["targets"].values():
        assert target.keys() >= {"value", "target", "met"}
