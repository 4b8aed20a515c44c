"""The Compose file, the Kubernetes manifests and the manual's podman commands fit the image and the peer."""

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load_file

from p2pfl import __version__
from p2pfl.core.config import PeerConfig
from p2pfl.crypto.charter.signing import charter_faults
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.home import open_home
from tests.docs.handbook import blocks_of
from tests.docs.session import text_of
from tests.living import Living, make_consortium
from tests.packaging.sources import LEAVING, ROOT, instructions, run

yaml = pytest.importorskip("yaml")

PACKAGING = ROOT / "packaging"
COMPOSE, MANIFESTS = PACKAGING / "compose.yaml", sorted((PACKAGING / "kubernetes").glob("*.yaml"))
IMAGE = f"p2pfl:{__version__}"
BIN = Path(sys.executable).parent
BANKS = ("bank-a", "bank-b", "bank-c", "bank-d")


@pytest.mark.parametrize(
    "command",
    [
        ("hadolint", str(PACKAGING / "Containerfile")),
        ("check-jsonschema", "--builtin-schema", "vendor.compose-spec", str(COMPOSE)),
        ("kubernetes-validate", "--strict", *map(str, MANIFESTS)),
        ("docker-compose", "--file", str(COMPOSE), "config", "--quiet"),
        # With --local, it reads the files as a cluster would, and asks none.
        ("kubectl", "label", "--local", "--filename", str(PACKAGING / "kubernetes"), "is-checked=yes"),
    ],
    ids=lambda command: command[0],
)
def test_its_linter_has_no_complaint(command: tuple[str, ...]) -> None:
    program = shutil.which(command[0], path=f"{BIN}{os.pathsep}{os.environ.get('PATH', '')}")
    if program is None:
        pytest.skip(f"{command[0]} is not installed")
    ended = subprocess.run([program, *command[1:]], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr


def test_each_bank_of_the_compose_file_sees_only_its_own_folder() -> None:
    services = yaml.safe_load(COMPOSE.read_text())["services"]
    assert set(services) == {"setup", *BANKS}
    for bank in BANKS:
        assert services[bank]["volumes"] == [f"{bank}:/peer"]
        assert services[bank]["depends_on"] == {"setup": {"condition": "service_completed_successfully"}}


@pytest.mark.long
def test_the_setup_of_the_compose_file_makes_a_charter_that_is_in_force(tmp_path: Path) -> None:
    path = f"{BIN}{os.pathsep}{os.environ['PATH']}"
    unprivileged = tmp_path / "bin" / "chown"  # the image's user exists only in the image
    unprivileged.parent.mkdir()
    unprivileged.symlink_to("/bin/true")
    environment = {**os.environ, "PATH": f"{unprivileged.parent}{os.pathsep}{path}"}
    banks = tmp_path / "banks"
    banks.mkdir()
    for _ in range(2):  # a second start changes nothing
        subprocess.run([PACKAGING / "compose-setup.sh", banks], env=environment, check=True, capture_output=True)
    for index, bank in enumerate(BANKS):
        home = open_home(banks / bank)
        assert charter_faults(load_charter(home.charter_path)) == []
        assert home.charter_path.resolve().is_relative_to((banks / bank).resolve())
        assert home.data == {"peers": 4, "index": index}
        assert home.config.metrics.port == 9464


def documents() -> dict[str, Any]:
    return {
        f"{each['kind']}/{each['metadata']['name']}": each
        for path in MANIFESTS
        for each in yaml.safe_load_all(path.read_text())
    }


def test_the_manifests_fit_the_image_and_the_peer() -> None:
    found = documents()
    words = dict(instructions()[1])
    pod = found["Deployment/bank-a"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    user = pod["securityContext"]
    assert f"{user['runAsUser']}:{user['runAsGroup']}" == words["USER"]
    assert {each["mountPath"] for each in container["volumeMounts"]} >= {words["VOLUME"], "/tmp"}  # noqa: S108
    assert pod["terminationGracePeriodSeconds"] > PeerConfig(name="ant").stop_seconds + LEAVING
    assert found["Deployment/bank-a"]["spec"]["strategy"] == {"type": "Recreate"}
    assert container["args"][0] == "serve", "a Deployment would restart a peer that has finished"
    assert container["image"] == IMAGE == yaml.safe_load(COMPOSE.read_text())["services"]["bank-a"]["image"]
    assert "HOME=/tmp" in words["ENV"]
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}
    assert f"{ports['p2pfl']}/tcp" == words["EXPOSE"]
    for service in ("Service/bank-a", "Service/bank-a-websocket"):
        spec = found[service]["spec"]
        assert spec["selector"] == found["Deployment/bank-a"]["spec"]["template"]["metadata"]["labels"]
        assert all(each["targetPort"] in ports for each in spec["ports"])


def engine() -> str:
    """Return a container engine that answers and has the image's base, or can get it."""
    base = dict(instructions()[1])["FROM"]
    for name in ("podman", "docker"):
        if shutil.which(name) and succeeds(name, "info"):
            if succeeds(name, "image", "inspect", base) or succeeds(name, "pull", base):
                return name
            pytest.skip(f"{name} cannot get {base}")
    pytest.skip("no podman or docker answers here")


def succeeds(*command: str) -> bool:
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def said(*command: str) -> str:
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-4000:]
    return ended.stdout


@pytest.mark.alone
@pytest.mark.long
@pytest.mark.timeout(3600)
def test_the_image_is_built_and_the_banks_of_the_compose_file_train_in_it() -> None:
    name = engine()
    with_health_check = ("--format", "docker") if name == "podman" else ()
    said(name, "build", *with_health_check, "-f", str(PACKAGING / "Containerfile"), "-t", IMAGE, str(ROOT))
    assert said(name, "run", "--rm", IMAGE, "--version").startswith("p2pfl ")
    program = next(filter(shutil.which, (f"{name}-compose", "docker-compose")), None)
    if program is None:
        pytest.skip(f"the image works, but no {name}-compose is here to start four banks in it")
    compose = (program, "-p", "p2pfl-test", "-f", str(COMPOSE))
    try:
        said(*compose, "up", "setup")  # some versions do not wait for it
        said(*compose, "up", "--detach")
        for bank in BANKS:
            # Not through compose: podman-compose 1.0 mixes lines of its own into the output.
            container = said(name, "ps", "--quiet", "--filter", f"name=p2pfl-test.{bank}").strip()
            status = (name, "exec", container, "p2pfl", "status", "/peer", "--json")
            while not (outcome := (json.loads(said(*status))["peer"] or {}).get("outcome")):
                time.sleep(5)
            assert outcome == "done"
            assert json.loads(said(name, "exec", container, "p2pfl", "jobs", "/peer", "--json"))["jobs"] == []
    finally:
        said(*compose, "down", "--volumes")


@pytest.mark.alone
@pytest.mark.long
@pytest.mark.timeout(3600)
def test_the_container_of_the_manual_trains_with_members_outside(tmp_path: Path) -> None:
    if engine() != "podman":
        pytest.skip("the manual's commands need podman")
    folders = make_consortium(tmp_path, BANKS[:3], settings={"bank-a": {"listen": ("/ip4/0.0.0.0/tcp/4001",)}})
    mounted = folders.pop("bank-a")
    port = open_home(mounted).config.announce[0].rpartition("/")[2]
    container = f"p2pfl-test-{port}"  # The reader's own bank-a may run here.
    (commands,) = (block.text for block in blocks_of(text_of("deploy.md")) if block.language == "console")
    commands = commands.replace(" bank-a ", f" {container} ").replace("/path/to/bank-a", str(mounted))
    commands = commands.replace("-p 4001:", f"-p 127.0.0.1:{port}:")
    inside = ("podman", "exec", container, "p2pfl")
    try:
        run("/bin/bash", "-ec", commands, folder=ROOT)
        with Living(folders) as others:
            others.start()
            job = others["bank-b"].propose(target="default", training={"rounds": 3})
            others.approve(job, "bank-c")
            others.until(lambda: job.id[:8] in said(*inside, "jobs", "/peer"), "the container has the proposal")
            said(*inside, "approve", "/peer", job.id, "--yes")
            others.finish(job)
            said(*inside, "jobs", "/peer", job.id, "--wait")
        assert "bank-a, bank-b, bank-c in 3 of 3 rounds" in said(*inside, "export", "/peer", "inside.safetensors")
        said("podman", "cp", f"{container}:/peer/inside.safetensors", str(tmp_path))
        said("podman", "healthcheck", "run", container)
        said("podman", "stop", container)
        assert said("podman", "wait", container).strip() == "0"
    finally:
        succeeds("podman", "rm", "--force", container)
        succeeds("podman", "unshare", "rm", "-r", str(mounted))  # Without root, the folder is no longer ours.
    run(BIN / "p2pfl", "export", "bank-b", "outside.safetensors", folder=tmp_path)
    ours, theirs = (load_file(tmp_path / f"{where}.safetensors") for where in ("inside", "outside"))
    assert ours.keys() == theirs.keys()
    assert all((ours[name] == theirs[name]).all() for name in ours)
