"""The lab from Python, as the example shows it."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLE = Path(__file__).parents[2] / "examples" / "lab.py"


@pytest.mark.long
def test_the_notebook_runs(capsys):
    cells = runpy.run_path(str(EXAMPLE))
    assert list(cells["comparison"].labels)[3] == "ring, parts 2, split 10, heal 30"
    assert cells["run"].frame["seed"].nunique() == 3
    assert cells["curves"]["accuracy"].iloc[-1] > 0.5
    assert "comparison.png" in capsys.readouterr().out


def test_the_engine_runs_without_a_scenario(capsys):
    runpy.run_path(str(EXAMPLE.with_name("engine.py")))
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 20
    first, last = (float(line.split()[3].rstrip(",")) for line in (lines[0], lines[-1]))
    assert last < first


def test_cells_are_marked():
    text = EXAMPLE.read_text()
    assert text.count("# %%\n") == text.count("# %% [markdown]\n") + 1 > 4


WITHOUT_REPORTS = """
import sys

class Missing:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in ("pandas", "matplotlib", "PIL"):
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, Missing())
import p2pfl
from p2pfl.lab.settings.explain import explain
from p2pfl.lab.settings.scenario_files import load

assert load("churn").peers and p2pfl.Scenario(peers=4).hash() and list(explain()) and p2pfl.Run
try:
    p2pfl.simulate
except ImportError as error:
    print(error)
"""


@pytest.mark.long
def test_without_the_extra_for_reports_scenarios_work_and_simulate_says_what_to_install():
    done = subprocess.run([sys.executable, "-c", WITHOUT_REPORTS], capture_output=True, text=True, check=True)
    assert (
        done.stdout == "p2pfl.simulate: this needs pandas, which is not installed: pip install 'p2pfl-mesh[report]'\n"
    )
