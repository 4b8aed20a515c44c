"""Which build of PyTorch, and which installer, `make` chooses. The installers are fakes."""

import importlib.util
import os
import subprocess
from types import SimpleNamespace

import pytest

from tests.packaging.sources import ROOT


def step_of(command):
    installer, wanted = command[2], command[-1]
    if wanted.startswith("torch"):
        wanted = "cpu" if wanted.endswith("+cpu") or "--torch-backend" in command else "cuda"
    return f"{installer}:{wanted.partition('=')[0]}"


@pytest.mark.parametrize(
    ("machine", "failing", "steps"),
    [
        ({}, "", "pip:cpu uv:."),
        ({}, "pip:cpu", "pip:cpu uv:cpu uv:."),
        ({}, "pip:cpu uv:cpu", "pip:cpu uv:cpu pip:cuda uv:."),
        ({}, "pip:uv", "pip:cpu pip:."),
        ({}, "uv:.", "pip:cpu uv:. pip:."),
        ({}, "uv:. pip:.", "pip:cpu uv:. pip:."),
        ({"gpu": "GPU 0: A100"}, "", "pip:cuda uv:."),
        ({"gpu": "GPU 0: A100"}, "pip:cuda", "pip:cuda"),
        ({"gpu": "GPU 0: A100", "build": "cpu"}, "", "pip:cpu uv:."),
        ({"build": "default"}, "", "pip:cuda uv:."),
        ({"installed": "torch"}, "", "uv:."),
        ({"settings": "global.index-url='https://mirror.example'"}, "", "pip:cpu pip:."),
        ({"settings": "global.extra-index-url='https://more.example'"}, "", "pip:cpu uv:."),
    ],
)
def test_the_cpu_build_is_preferred_and_each_way_has_a_fallback(machine, failing, steps, capsys):
    spec = importlib.util.spec_from_file_location("install", ROOT / "tools/install.py")
    tool = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(tool)
    made = []

    def run(command, **_):
        if command[0] == "nvidia-smi":
            return SimpleNamespace(stdout=machine.get("gpu", "No devices were found"))
        if "config" in command:
            return SimpleNamespace(stdout=machine.get("settings", ""))
        made.append(step_of(command))
        return SimpleNamespace(returncode=int(made[-1] in failing.split()))

    tool.subprocess = SimpleNamespace(run=run)
    tool.shutil = SimpleNamespace(which=str)
    tool.sys = SimpleNamespace(platform="linux")
    tool.is_installed = lambda name: name == machine.get("installed")
    has_worked = tool.install(["."], machine.get("build", "auto"))
    assert made == ["pip:uv", *steps.split()]
    assert has_worked == (made[-1] not in failing.split())
    assert ("warning:" in capsys.readouterr().out) == ("uv:cpu" in failing)


def test_the_demo_installs_no_tools_and_the_checks_add_them(tmp_path):
    def installs(target):
        command = ["make", "--dry-run", target, f"VENV={tmp_path}"]
        environment = {"PATH": os.environ["PATH"]}  # without the variables of the make that runs this test
        printed = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
        return [line.split()[-1] for line in printed.splitlines() if "tools/install.py" in line]

    assert installs("demo") == ["'.'"]
    (tmp_path / ".installed-plain").touch()
    assert (installs("demo"), installs("check")) == ([], ["'.[dev]'"])
    (tmp_path / ".installed-plain").rename(tmp_path / ".installed")
    assert installs("demo") == installs("check") == []
