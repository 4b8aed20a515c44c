"""A sent script at a member: where its files are, which modules it imports, and what it leaves behind."""

import errno
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import Package, ScriptPack
from p2pfl.node.consortium.followed_commands import following
from p2pfl.node.disk import placed_files
from p2pfl.node.disk.placed_files import give_back, placed
from p2pfl.script import code_digests
from p2pfl.script.launch import job_run
from p2pfl.script.launch.carried import start_of
from p2pfl.script.launch.follow import command_text
from p2pfl.script.runner import JOB_SCRIPT
from p2pfl.script.sent_modules import ModuleGuard, SentFinder
from p2pfl.script.stops import ALLOWED_VARIABLE, ScriptStopped, begin_anew, standing
from p2pfl.script.warning import ScriptWarning
from tests.node.consortium.sent_project import contents, tried, write
from tests.node.consortium.sharing import trial_in
from tests.web.browser import Browser

PROJECT = {"train.py": "import net", "net.py": "rate = 1", "conf/a.yaml": "depth: 1"}


@pytest.fixture
def send(banks, tmp_path, monkeypatch):
    """Propose a project, and return the job as bank-b has it. The working folder is then bank-b's."""
    monkeypatch.setattr("importlib.metadata.packages_distributions", dict)  # It takes over a second.
    monkeypatch.setenv(ALLOWED_VARIABLE, "")
    trial = trial_in(tmp_path)
    (tmp_path / "work").mkdir()

    def send(files=PROJECT, modules=(("net", "net.py"),), own=(), **notes):
        write(files, tmp_path / "project")
        monkeypatch.chdir(tmp_path / "project")
        job = banks["bank-a"].propose(
            like=tried(trial, modules, **notes), send_script=True, with_files=["."], own_files=own
        )
        banks.carry()
        monkeypatch.chdir(tmp_path / "work")
        return banks["bank-b"].job(job.id)

    return send


@pytest.fixture
def run(banks, p2pfl):
    return lambda job, *words, code=0: p2pfl("run", "-c", banks.folders["bank-b"], "--job", job.id, *words, code=code)


@pytest.fixture
def seen(monkeypatch):
    """What the working folder has while a script would run."""
    seen = {}

    def call(*_):
        seen.update({name: text for name, text in contents().items() if not name.startswith(".")})
        return 0

    monkeypatch.setattr(job_run, "call", Mock(side_effect=call))
    return seen


SCRIPT = """
import os, sys
from pathlib import Path
sys.path.insert(0, os.environ["INSTALLED"])
import kit, pygments.loans, this_site
rows = (Path(__file__).resolve().parents[1] / "rows.csv").read_text()
Path("out/result.txt").write_text(f"{kit.name} {pygments.loans.name} {this_site.name} {os.listdir('conf')} {rows}")
try:
    import stray
except Exception as error:
    Path("error.txt").write_text(str(error))
"""


def test_a_script_runs_with_the_sent_files_and_the_members_own(send, run, tmp_path, monkeypatch):
    files = {"kit/kit/__init__.py": "name = 'kit'", "src/pygments/loans.py": "name = 'loans'", "src/this_site.py": ""}
    modules = {"kit": "kit/kit/__init__.py", "pygments.loans": "src/pygments/loans.py", "this_site": "src/this_site.py"}
    files |= {"src/train.py": SCRIPT, "conf/a.yaml": "", "out/result.txt": ""}
    job = send(files, modules, ["src/this_site.py"], script="src/train.py", written=["out/result.txt"]).approve()
    write({"kit.py": "name = 'installed'"}, tmp_path / "installed")
    monkeypatch.setenv("INSTALLED", str(tmp_path / "installed"))
    write(own := {"this_site.py": "name = 'b'", "rows.csv": "rows", "stray.py": ""})
    run(job, code=1)
    left = contents()
    assert f"imports {Path.cwd()}/stray.py, which the job has neither sent" in left.pop("error.txt")
    assert left == own | {"out/result.txt": "kit loans b ['a.yaml'] rows"}


MODULE = """
import multiprocessing, pathlib
from pygments.loans import rows
from . import this_site
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        pathlib.Path("result.txt").write_text(pool.apply(rows) + this_site.name)
"""


@pytest.mark.long
def test_a_module_of_a_src_layout_starts_and_its_workers_find_the_sent_files(send, run):
    files = {"src/kit/__init__.py": "", "src/kit/train.py": MODULE, "src/kit/this_site.py": "name = 'a'"}
    files["pygments/loans.py"] = "def rows(): return open('pygments/rows.txt').read()"
    files["pygments/rows.txt"] = "rows of "
    modules = {"kit": "src/kit/__init__.py", "pygments.loans": "pygments/loans.py"}
    job = send(files, modules, ["src/kit/this_site.py"], script="src/kit/train.py", main="kit.train").approve()
    write(own := {"src/kit/this_site.py": "name = 'b'"})
    run(job)
    assert contents() == own | {"result.txt": "rows of b"}


@pytest.mark.parametrize("name", ["net.py", "net/__init__.py", "conf/a.yaml"])
def test_another_copy_stops_the_start_unless_it_is_allowed(send, run, seen, name):
    job = send().approve()
    write({name: "old"})
    assert f"the job has sent: {name}" in run(job, code=2)
    assert not seen
    run(job, "--allow", "other-copy")
    assert seen == PROJECT
    assert contents() == {name: "old"}


def test_an_approved_older_copy_and_the_members_own_script_are_no_conflict(send, run, seen):
    send().approve()
    job = send(PROJECT | {"net.py": "rate = 2"}).approve()
    write(before := PROJECT | {"train.py": "mine"})
    run(job)
    assert seen == before | {"net.py": "rate = 2", f"train-{job.id[:8]}.py": PROJECT["train.py"]}
    assert job_run.call.call_args.args[0][-1].endswith(f"train-{job.id[:8]}.py")
    assert contents() == before


def test_an_approval_names_what_a_follower_would_meet(banks, send, p2pfl):
    job = send()
    write({"net.py": "old"})
    with following(banks["bank-b"].file.home, "loans", command_text(JOB_SCRIPT, [])):
        assert "the job has sent: net.py;" in p2pfl("approve", banks.folders["bank-b"], job.id, "--yes")


def test_an_approval_in_python_names_what_a_follower_would_meet(banks, send, capsys):
    job = send()
    write({"net.py": "old"})
    with following(banks["bank-b"].file.home, "loans", command_text(JOB_SCRIPT, [])):
        job.approve()
    assert "the job has sent: net.py;" in capsys.readouterr().err


@pytest.mark.parametrize(("language", "line"), [("en", "the job has sent: net.py;"), ("zh", "文件不同的副本")])
def test_the_page_names_what_a_follower_would_meet(banks, send, language, line):
    job = send()
    write({"net.py": "old"})
    with following(banks["bank-b"].file.home, "loans", command_text(JOB_SCRIPT, [])):
        shown = Browser(banks.folders["bank-b"]).enter().ask(f"{language}/jobs/{job.id}")
    assert line in shown.text


def test_code_shows_only_what_differs_from_a_checkout(banks, send, p2pfl):
    command = ("code", banks.folders["bank-b"], send().id, "--against", ".")
    assert "has none of the job's files" in p2pfl(*command, code=2)
    write({"train.py": PROJECT["train.py"], "net.py": "rate = 0", "README": "unrelated"})
    shown = [line for line in p2pfl(*command).splitlines() if " | " in line]
    assert shown == ["-    1 | rate = 0", "+    1 | rate = 1", "     1 | depth: 1"]


def test_scripts_share_a_working_folder_unless_their_files_differ(tmp_path):
    with placed(tmp_path, {"a/x": b"1"}):
        with placed(tmp_path, {"a/x": b"1", "y": b"2"}):
            pass
        with pytest.raises(InvalidConfig, match="another job runs"), placed(tmp_path, {"a/x": b"2"}):
            pass
        assert (tmp_path / "a/x").read_text() == "1"
        assert not (tmp_path / "y").exists()
    assert not any(tmp_path.iterdir())


def test_what_a_script_writes_into_a_sent_file_is_kept(tmp_path, capsys):
    write({"a": "mine"}, tmp_path)
    with placed(tmp_path, {"a": b"sent", "b": b"sent"}):
        write({"a": "saved", "b": "saved"}, tmp_path)
    assert contents(tmp_path) == {"a": "mine", "a.changed-1": "saved", "b": "saved"}
    assert "is now a.changed-1" in capsys.readouterr().err


def test_a_file_that_cannot_be_moved_leaves_the_folder_as_it_was(tmp_path, monkeypatch):
    def refusing(change):  # as for a file that is mounted into a container
        def call(path, *rest):
            if Path(path) == tmp_path / "b":
                raise OSError(errno.EBUSY, "busy")
            return change(path, *rest)

        return call

    write(own := {"a": "mine", "b": "mounted"}, tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", refusing(os.rename))
        patch.setattr(os, "unlink", refusing(os.unlink))
        with pytest.raises(InvalidConfig, match="busy"), placed(tmp_path, {"a": b"sent", "b": b"sent"}):
            pass
    assert contents(tmp_path) == own


def test_a_file_beyond_a_link_is_not_replaced(tmp_path):
    write({"store/a": "shared", "work/rows": ""}, tmp_path)
    (tmp_path / "work/conf").symlink_to("../store")
    with pytest.raises(InvalidConfig, match="outside the working"), placed(tmp_path / "work", {"conf/a": b"sent"}):
        pass
    with placed(tmp_path / "work", {"conf/a": b"shared", "conf/b": b"sent"}):
        assert contents(tmp_path / "store") == {"a": "shared", "b": "sent"}
    assert contents(tmp_path) == {"store/a": "shared", "work/rows": ""}


def test_a_read_only_folder_that_has_the_sent_files_is_not_written(tmp_path, monkeypatch):
    write({"a": "sent"}, tmp_path)
    monkeypatch.setattr(os, "access", lambda *_: False)
    with placed(tmp_path, {"a": b"sent"}):
        assert os.listdir(tmp_path) == ["a"]  # noqa: PTH208


def test_a_trial_does_not_take_a_jobs_file_for_the_members_own(tmp_path, monkeypatch, p2pfl):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("p2pfl.trial.folder.trial_folder", Mock(side_effect=InvalidConfig("it begins")))
    write(own := {"train.py": "import p2pfl", "net.py": "mine"})
    with monkeypatch.context() as killed:
        killed.setattr(placed_files, "give_back", Mock())
        with placed(tmp_path, {"net.py": b"sent"}):
            assert "has moved your own file" in p2pfl("run", "train.py", code=2)
    assert "it begins" in p2pfl("run", "train.py", code=2)
    assert contents() == own


def test_an_operators_command_finds_the_sites_own_modules_and_those_of_a_src_layout(send):
    files = {"train.py": "import kit, this_site; print(this_site.name)", "src/kit/__init__.py": "", "this_site.py": ""}
    job = send(files, {"kit": "src/kit/__init__.py", "this_site": "this_site.py"}, ["this_site.py"]).approve()
    write({"this_site.py": "name = 'b'"})
    start = start_of(job, None, ["python", "{job.code}/train.py"])
    with start.with_files():
        assert subprocess.check_output([sys.executable, start.code / "train.py"], env=start.environment) == b"b\n"


def test_a_folder_of_a_pack_of_0_12_does_not_hide_a_package_that_its_trial_imported(tmp_path):
    pack = ScriptPack("train.py", {"train.py": b"", "datasets/prepare.py": b""}, packages=(Package(module="datasets"),))
    assert SentFinder(pack, tmp_path).find_spec("datasets") is None


def test_the_members_files_come_back_after_a_killed_start(tmp_path, monkeypatch):
    write({"a": "mine"}, tmp_path)
    monkeypatch.setattr(placed_files, "give_back", Mock())
    with placed(tmp_path, {"a": b"sent", "b/c": b"sent"}):
        pass
    assert placed_files.members_file(tmp_path, "a").read_text() == "mine"
    assert placed_files.members_file(tmp_path, "b/c") is None
    give_back(tmp_path)
    assert contents(tmp_path) == {"a": "mine"}


def test_a_sent_module_has_the_approved_bytes_whatever_is_on_the_disk(tmp_path):
    write({"net.py": "rate = 0"}, tmp_path)
    spec = SentFinder(ScriptPack("train.py", {"net.py": b"rate = 1"}), tmp_path).find_spec("net")
    spec.loader.exec_module(module := Mock(__name__="net"))
    assert module.rate == 1


@pytest.fixture
def guard(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "hub"))
    write(dict.fromkeys(["stray.py", "own.py", ".cache/a.py", "hub/a.py", "env/pyvenv.cfg", "env/a.py"], ""), tmp_path)
    yield ModuleGuard(ScriptPack("train.py", {}, own_modules={"own.py": "own"}), tmp_path, None)
    code_digests.of_this_site.clear()
    begin_anew("")
    standing.is_joined = False


def test_only_a_stray_module_of_the_working_folder_stops_the_script(guard, tmp_path):
    write({"generated.py": ""}, tmp_path)
    os.utime(tmp_path / "generated.py", (2**32, 2**32))
    for name in ("own.py", ".cache/a.py", "hub/a.py", "env/a.py", "generated.py", subprocess.__file__):
        guard.verify(str(tmp_path / name))
    with pytest.raises(ScriptStopped, match="--allow other-module"):
        guard.verify(str(tmp_path / "stray.py"))


def test_under_dp_a_stray_module_only_warns_once_the_rounds_have_begun(guard, tmp_path, monkeypatch):
    monkeypatch.setattr(standing, "hides_rows", True)
    with pytest.warns(ScriptWarning, match="stray.py"):
        guard.verify(str(tmp_path / "stray.py"))


@pytest.mark.usefixtures("guard")
def test_members_do_not_compare_their_own_modules(tmp_path, monkeypatch):
    for name in ("own", "stray"):
        monkeypatch.setitem(sys.modules, name, module := type(sys)(name))
        module.__file__ = str(tmp_path / f"{name}.py")
    monkeypatch.setattr(code_digests, "MAX_CODE_FILES", None)
    assert code_digests.code_files().keys() & {"own.py", "stray.py"} == {"stray.py"}
