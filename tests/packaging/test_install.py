"""Which build of PyTorch, and which installer, `make` chooses. The installers are fakes."""

import importlib.util
import os
import re
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from packaging.requirements import Requirement

from p2pfl.node.libp2p.guard import TESTED_VERSIONS
from tests.environments import python_of_a_node
from tests.packaging.sources import ROOT, run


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
        ({}, "pip:cpu uv:cpu", "pip:cpu uv:cpu uv:cuda uv:."),
        ({}, "pip:uv", "pip:cpu pip:."),
        ({}, "uv:.", "pip:cpu uv:. pip:."),
        ({}, "uv:. pip:.", "pip:cpu uv:. pip:."),
        ({"gpu": "GPU 0: A100"}, "", "uv:auto uv:."),
        ({"gpu": "GPU 0: A100"}, "uv:auto uv:cuda", "uv:auto uv:cuda pip:cuda uv:."),
        ({"gpu": "GPU 0: A100"}, "uv:auto uv:cuda pip:cuda", "uv:auto uv:cuda pip:cuda"),
        ({"gpu": "GPU 0: A100", "settings": "global.no-index='1'"}, "", "pip:cuda pip:."),
        ({"build": "cu126"}, "pip:cu126", "pip:cu126 uv:cu126 uv:."),
        ({"build": "cu126"}, "pip:cu126 uv:cu126", "pip:cu126 uv:cu126"),
        ({"gpu": "GPU 0: A100", "build": "cpu"}, "", "pip:cpu uv:."),
        ({"amd": "gfx000\ngfx90a"}, "", "uv:auto uv:."),
        ({"build": "rocm7.2"}, "pip:rocm7.2", "pip:rocm7.2 uv:rocm7.2 uv:."),
        ({"build": "default"}, "", "uv:cuda uv:."),
        ({"torch": "2.16.0+cu130"}, "", "uv:."),
        ({"versions": "newest"}, "", "uv:cpu uv:."),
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
    tool.sys = SimpleNamespace(platform="linux", version_info=sys.version_info)
    tool.version_of = {"pip": "26.0", "torch": machine.get("torch")}.get
    tool.loosen_requirements = lambda _: made.append("widen")
    has_worked = tool.install(["."], machine.get("build", "auto"), machine.get("versions", "pinned"))
    steps = re.sub(r"(?=\b\w+:\.)", "pip:fastecdsa widen ", steps, count=1)  # before either installer resolves
    assert made == ["pip:uv", *steps.split()]
    assert has_worked == (made[-1] not in failing.split())
    assert ("warning:" in capsys.readouterr().out) == ("uv:cpu" in failing)


@pytest.mark.parametrize("versions", ["kept", "pinned"])
def test_an_installed_torch_stays_and_other_packages_are_pinned_only_on_request(versions):
    tool = load_tool("install")
    constraints, words = [], []

    def succeeds(*command, **_):
        words.extend(command)
        if "--constraint" in command:
            constraints.extend(Path(command[command.index("--constraint") + 1]).read_text().split())
        return True

    tool.succeeds = succeeds
    tool.output_of = tool.loosen_requirements = lambda *_: ""
    tool.version_of = {"pip": "26.0", "torch": "2.16.0+cu130"}.get
    assert tool.install(["."], "auto", versions)
    assert [line for line in constraints if line.startswith("torch==")] == ["torch==2.16.0+cu130"]
    assert (tool.pinned("typer") in constraints) == (versions == "pinned")
    assert (tool.pinned("libp2p") if versions == "pinned" else tool.LIBP2P) in words
    tool.version_of = {"torch": "2.5.1"}.get
    with pytest.raises(SystemExit, match=r"needs PyTorch 2\.10 or later, not 2\.5\.1"):
        tool.install(["."], "auto", versions)


def test_an_older_python_is_refused_before_any_download():
    tool = load_tool("install")
    tool.sys = SimpleNamespace(version_info=(3, 13, 9), exit=sys.exit)
    tool.succeeds = Mock()
    with pytest.raises(SystemExit, match=r"needs Python 3\.14 or later"):
        tool.install(["."], "auto")
    tool.succeeds.assert_not_called()


@pytest.mark.parametrize(("package", "installer"), [("torch", "uv"), ("torchvision", "pip")])
def test_uv_is_used_only_if_it_can_see_the_installed_torch(tmp_path, package, installer):
    (tmp_path / f"{package}-2.9.0.dist-info").mkdir()
    tool = load_tool("install")
    tool.sysconfig = SimpleNamespace(get_path=lambda _: str(tmp_path))
    tool.succeeds = Mock(return_value=True)
    tool.output_of = tool.loosen_requirements = lambda *_: ""
    assert tool.install(["."], "auto")
    assert step_of(tool.succeeds.call_args.args) == f"{installer}:."


def test_the_requirements_agree_with_the_installer_and_the_peer():
    tool = load_tool("install")
    required = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert tool.pins()["libp2p"] in TESTED_VERSIONS
    assert tuple(Requirement(tool.LIBP2P).specifier.filter(f"0.8.{patch}" for patch in range(9))) == TESTED_VERSIONS
    assert {tool.LIBP2P, "torch>={}.{}".format(*tool.OLDEST_TORCH)} <= set(required)
    assert len(tool.pins()) == len(tool.CONSTRAINTS.read_text().splitlines())


def test_a_script_on_another_machine_needs_only_its_group_of_packages(tmp_path):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    assert set(project["dependency-groups"]["script"]) <= set(project["project"]["dependencies"])
    program = "import importlib.util as u, p2pfl.script.links.remote.link; p2pfl.join; print(u.find_spec('libp2p'))"
    assert run(python_of_a_node(tmp_path), "-c", program, folder=tmp_path) == "None\n"


@pytest.mark.parametrize(
    ("minors", "asked", "taken"),
    [
        ({"python3": 15, "python3.14": 14}, "python3", "python3"),
        ({"python3": 13, "python3.14": 14}, "python3", "python3.14"),
        ({"python3.15": 15}, "python3", "python3.15"),
        ({"python3": 16}, "python3", None),
        ({"python3": 14, "python3.13": 13}, "python3.13", None),
    ],
)
def test_make_takes_a_supported_python_or_says_how_to_get_one(tmp_path, minors, asked, taken):
    for name, minor in minors.items():
        check = f'exec "{sys.executable}" -Sc "import sys; sys.version_info = (3, {minor}, 0); $2"'
        (tmp_path / name).write_text(f'#!/bin/sh\ncase "$2" in *version_info*) {check};; venv) echo by {name};; esac')
        (tmp_path / name).chmod(0o700)
    command = ["/bin/sh", ROOT / "tools/create-venv.sh", asked, tmp_path / "venv"]
    ended = subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False)
    if taken:
        assert ended.stdout.endswith(f"by {taken}\n")
    else:
        assert ended.returncode == 2
        assert "uv python install" in ended.stderr


def test_libp2p_needs_only_packages_with_wheels_and_only_in_this_environment(tmp_path):
    tool = load_tool("install")
    info, cached = tmp_path / "libp2p-0.8.1.dist-info", tmp_path / "cached"
    original = b'Name: libp2p\nRequires-Dist: coincurve==21.0.0\nRequires-Dist: fastecdsa==2.3.2; os_name != "nt"\n'
    cached.write_bytes(original)
    info.mkdir()
    (info / "METADATA").hardlink_to(cached)
    (info / "RECORD").write_text(f"{info.name}/METADATA,{tool.record_entry(original).decode()}\n")
    libp2p = metadata.Distribution.at(info)
    for _ in range(2):
        tool.loosen_requirements(libp2p)
        assert libp2p.requires == [
            'coincurve==21.0.0; python_version <= "3.13"',
            'fastecdsa>=2.3.2,<=4.0.0; os_name != "nt"',
        ]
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
    assert set(installs("test")) == {"'.[test]'"}
    (tmp_path / ".installed-plain").rename(tmp_path / ".installed-test")
    assert installs("demo") == installs("test") == []
    assert set(installs("test-rest")) == {"'.[dev]'"}
    (tmp_path / ".installed-test").rename(tmp_path / ".installed")
    assert installs("demo") == installs("test") == installs("check") == []


@pytest.mark.parametrize("triton", ["triton-rocm==3.7.1", 'pytorch-triton-rocm==3.2.0; platform_system == "Linux"'])
def test_a_rocm_build_gets_its_triton_from_pytorchs_index_also_after_a_failed_installation(triton):
    tool = load_tool("install")
    tool.version_of = {"pip": "26.0", "torch": "2.13.0+rocm7.2"}.get
    tool.metadata = Mock(requires=lambda _: ["sympy>=1.13", triton])
    tool.loosen_requirements = tool.is_inherited = tool.output_of = lambda *_: ""
    tool.succeeds = Mock(side_effect=lambda *command, **_: triton not in command or "--torch-backend" in command)
    assert tool.install(["."], "auto")
    from_index = [call.args[-2:] for call in tool.succeeds.mock_calls if "--torch-backend" in call.args]
    assert from_index == [("rocm7.2", triton)]
