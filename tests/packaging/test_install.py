"""Which build of PyTorch, and which installer, `make` chooses. The installers are fakes."""

import importlib.util
import os
import re
import subprocess
import sys
from importlib import metadata
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.packaging.sources import ROOT


def load_tool(name):
    spec = importlib.util.spec_from_file_location(name, ROOT / "tools" / f"{name}.py")
    tool = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(tool)
    return tool


def step_of(command):
    installer, wanted = command[2], command[-1]
    if "--torch-backend" in command:
        wanted = command[-2]
    elif wanted.startswith("torch"):
        wanted = wanted.partition("+")[2] or "cuda"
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
        ({"gpu": "GPU 0: A100"}, "", "uv:auto uv:."),
        ({"gpu": "GPU 0: A100"}, "uv:auto", "uv:auto pip:cuda uv:."),
        ({"gpu": "GPU 0: A100"}, "uv:auto pip:cuda", "uv:auto pip:cuda"),
        ({"gpu": "GPU 0: A100", "settings": "global.no-index='1'"}, "", "pip:cuda pip:."),
        ({"build": "cu126"}, "pip:cu126", "pip:cu126 uv:cu126 uv:."),
        ({"build": "cu126"}, "pip:cu126 uv:cu126", "pip:cu126 uv:cu126"),
        ({"gpu": "GPU 0: A100", "build": "cpu"}, "", "pip:cpu uv:."),
        ({"amd": "gfx000\ngfx90a"}, "", "uv:auto uv:."),
        ({"build": "rocm7.2"}, "pip:rocm7.2", "pip:rocm7.2 uv:rocm7.2 uv:."),
        ({"build": "default"}, "", "pip:cuda uv:."),
        ({"installed": "torch"}, "", "uv:."),
        ({"settings": "global.index-url='https://mirror.example'"}, "", "pip:cpu pip:."),
        ({"settings": "global.extra-index-url='https://more.example'"}, "", "pip:cpu uv:."),
    ],
)
def test_the_cpu_build_is_preferred_and_each_way_has_a_fallback(machine, failing, steps, capsys):
    tool = load_tool("install")
    made = []

    def run(command, **_):
        if command[0] == "nvidia-smi":
            return SimpleNamespace(stdout=machine.get("gpu", "No devices were found"))
        if command[0] == "rocm_agent_enumerator":
            return SimpleNamespace(stdout=machine.get("amd", "gfx000"))
        if "config" in command:
            return SimpleNamespace(stdout=machine.get("settings", ""))
        made.append(step_of(command))
        return SimpleNamespace(returncode=int(made[-1] in failing.split()))

    tool.subprocess = SimpleNamespace(run=run)
    tool.shutil = SimpleNamespace(which=str)
    tool.sys = SimpleNamespace(platform="linux")
    tool.is_installed = lambda name: name == machine.get("installed")
    tool.widen_fastecdsa_pin = lambda _: made.append("widen")
    has_worked = tool.install(["."], machine.get("build", "auto"))
    steps = re.sub(r"(?=\b\w+:\.)", "pip:fastecdsa widen ", steps, count=1)  # before either installer resolves
    assert made == ["pip:uv", *steps.split()]
    assert has_worked == (made[-1] not in failing.split())
    assert ("warning:" in capsys.readouterr().out) == ("uv:cpu" in failing)


def test_libp2p_accepts_the_fastecdsa_with_wheels_only_in_this_environment(tmp_path):
    tool = load_tool("install")
    info, cached = tmp_path / "libp2p-0.8.1.dist-info", tmp_path / "cached"
    original = b'Name: libp2p\nRequires-Dist: coincurve==21.0.0\nRequires-Dist: fastecdsa==2.3.2; os_name != "nt"\n'
    cached.write_bytes(original)
    info.mkdir()
    (info / "METADATA").hardlink_to(cached)
    (info / "RECORD").write_text(f"{info.name}/METADATA,{tool.record_entry(original).decode()}\n")
    libp2p = metadata.Distribution.at(info)
    for _ in range(2):
        tool.widen_fastecdsa_pin(libp2p)
        assert libp2p.requires == ["coincurve==21.0.0", 'fastecdsa>=2.3.2,<=4.0.0; os_name != "nt"']
    assert libp2p.files[0].size == (info / "METADATA").stat().st_size
    assert cached.read_bytes() == original


@pytest.mark.parametrize(
    ("machine", "said"),
    [
        ({"gpus": 2}, "can use the GPU: V100, V100"),
        ({"gpus": 1, "error": RuntimeError("no kernel image\nmore")}, "cannot use GPU 0: no kernel image; "),
        ({"cuda": "13.0", "driver": "nvidia-smi"}, "too old for CUDA 13.0"),
        ({"cuda": "13.0"}, "no NVIDIA driver"),
        ({"driver": "nvidia-smi"}, "this build has no CUDA"),
        ({"mps": True}, "can use this Mac's GPU"),
    ],
)
def test_the_installation_says_whether_a_gpu_works(machine, said, monkeypatch):
    torch = Mock(__version__="2.13.0")
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "torch", torch)
        tool = load_tool("gpu_check")
    tool.shutil = SimpleNamespace(which=lambda _: machine.get("driver"))
    torch.version.cuda = machine.get("cuda")
    torch.version.hip = None
    torch.backends.mps.is_available.return_value = "mps" in machine
    torch.cuda.is_available.return_value = "gpus" in machine
    torch.cuda.device_count.return_value = machine.get("gpus")
    torch.cuda.get_device_name.return_value = "V100"
    torch.ones.side_effect = machine.get("error")
    assert said in tool.gpu_line()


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
