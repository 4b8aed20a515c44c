"""Which files of a trial a job sends, and which each site has for itself."""

import json
import os
import py_compile
import subprocess
import sys
import time
from pathlib import Path

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import SCRIPT_FILE, Package
from p2pfl.node.disk.script_choices import Choices, Decision
from p2pfl.script.trial.imported import IMPORTED_FILE
from p2pfl.trial import code
from tests.node.consortium.sent_project import note, tried, write
from tests.node.consortium.sharing import finish, trial_in


@pytest.fixture(autouse=True)
def trial(tmp_path, monkeypatch):
    monkeypatch.setattr("importlib.metadata.packages_distributions", dict)  # It takes over a second.
    write({"project/train.py": ""}, tmp_path)
    monkeypatch.chdir(tmp_path / "project")
    return trial_in(tmp_path)


def decided(trial, sent=(), own=()):
    decision = Decision(trial)
    decision.choose(Choices(), [*map(Path, sent)], [*map(Path, own)])
    return decision


def pack_of(trial, sent=(), own=()):
    return decided(trial, sent, own).pack(print, with_arguments=False)


COPY = """
import sys
from p2pfl.script.role import Role
from p2pfl.script.mistakes.written_files import entries_in
from p2pfl.script.trial.imported import note_at_exit
note_at_exit(Role(sys.argv[1], "centralized", 0, 3, None, 0, 0))
sys.path.insert(0, ".")
import glob, importlib.metadata, pathlib, net
list(importlib.metadata.distributions(path=["."]))
entries_in({pathlib.Path.cwd(): 1})
glob.glob("models/*.py")
pathlib.Path("models/../a.yaml").read_text()
open("out.txt", "w").close()
"""


def test_a_copy_notes_what_the_script_uses_but_not_what_python_and_p2pfl_look_at(trial):
    write({"net.py": "", "a.yaml": "", "models/b.py": ""})
    (trial / "centralized").mkdir()
    subprocess.run([sys.executable, "-c", COPY, trial], check=True)
    noted = json.loads((trial / "centralized" / IMPORTED_FILE).read_text())
    assert noted["local"]["net"] == str(Path.cwd() / "net.py")
    used = {use: sorted(Path(path).name for path in noted[use]) for use in ("read", "listed", "written")}
    assert used == {"read": ["a.yaml", "net.py"], "listed": ["models"], "written": ["out.txt"]}


def test_a_copy_notes_a_module_that_it_loads_by_its_path(trial):
    write(
        {"net.py": "", "a.yaml": "", "models/b.py": "", "conf/base.py": "", "kit/__init__.py": "", "kit/words.txt": ""}
    )
    py_compile.compile("conf/base.py")
    (trial / "centralized").mkdir()
    script = f"""{COPY}
import importlib.util, pkgutil, p2pfl.core.cut_off
spec = importlib.util.spec_from_file_location("settings", "conf/base.py")
spec.loader.exec_module(importlib.util.module_from_spec(spec))
pkgutil.get_data("kit", "words.txt")
"""
    subprocess.run([sys.executable, "-c", script, trial], check=True)
    read = json.loads((trial / "centralized" / IMPORTED_FILE).read_text())["read"]
    assert {os.path.relpath(path) for path in read} == {
        "a.yaml",
        "net.py",
        "conf/base.py",
        "kit/__init__.py",
        "kit/words.txt",
    }


def test_a_trial_stores_its_own_modules_and_the_packages_that_they_name(trial):
    write({"train.py": "import a.x, net", "net.py": "if 1: import b", "../generated.py": "", ".cache/hubconf.py": ""})
    modules = {"net": "net.py", "generated": "../generated.py", "hubconf": ".cache/hubconf.py"}
    pack = pack_of(tried(trial, modules, installed={"a": "1", "b": "", "c": ""}))
    assert list(pack.files) == ["train.py", "net.py"]
    assert pack.packages == (Package(module="a", version="1"), Package(module="b", is_optional=True))


def test_modules_of_a_branch_that_did_not_run_are_sent(trial):
    write({"src/train.py": "if 0: from readers import sql", "src/readers/sql.py": "from . import pool"})
    write({"src/readers/pool.py": "", "src/readers/unused.py": ""})
    pack = pack_of(tried(trial, script="src/train.py"))
    assert list(pack.files) == ["src/train.py", "src/readers/sql.py", "src/readers/pool.py"]
    assert (pack.modules, pack.namespaces) == ({"readers.sql": "src/readers/sql.py"}, {"readers": "src/readers"})


@pytest.mark.parametrize(("folder", "where"), [("..", "outside"), (".src", "hidden")])
def test_a_module_that_members_would_not_find_is_named(trial, folder, where):
    write({"train.py": "import own_tools", f"{folder}/own_tools.py": ""})
    with pytest.raises(InvalidConfig, match=f"the local module own_tools is .*{where}"):
        pack_of(tried(trial, {"own_tools": Path(folder, "own_tools.py").resolve()}))


def test_a_package_that_pip_put_outside_site_packages_is_named_and_not_sent(trial):
    write({"METADATA": "Name: tools\nVersion: 2.0\n", "RECORD": "tools.py,,\n"}, "site/tools-2.0.dist-info")
    write({"train.py": "import tools", "site/tools.py": ""})
    pack = pack_of(tried(trial, {"tools": "site/tools.py"}))
    assert (list(pack.files), pack.packages) == (["train.py"], (Package(module="tools", version="2.0"),))


def test_a_file_that_was_edited_during_or_after_the_trial_is_not_sent(trial):
    with pytest.raises(InvalidConfig, match="changed while the trial ran"):
        pack_of(tried(trial, began=1))
    assert "changed while the trial ran" in code.sending_lines(trial)[0]
    write({"a.yaml": "rate: 1"})
    tried(trial, read=["a.yaml"])
    write({"a.yaml": "rate: 2"})
    with pytest.raises(InvalidConfig, match="changed since the trial read it"):
        pack_of(trial, ["a.yaml"])


def test_a_proposal_is_refused_while_a_file_is_undecided(banks, trial, p2pfl):
    write({"conf/a.yaml": "", "conf/vocabulary.txt": "", "models/b.py": "", "models/notes.md": "", "rows.csv": ""})
    tried(trial, read=["conf/a.yaml", "rows.csv"], listed=["models"])
    assert code.sending_lines(trial)[-1].endswith("conf/a.yaml, models/notes.md, rows.csv")
    with pytest.raises(
        InvalidConfig, match=r"used conf/a.yaml, models/notes.md, rows.csv,.*send models/b.py, train.py"
    ):
        banks["bank-a"].propose(like=trial, send_script=True)
    command = ("propose", banks.folders["bank-a"], "--like", trial, "--send-script", "--yes", "--with", "conf/a.yaml")
    assert "has used models/notes.md," in p2pfl(*command, "--own", "rows.csv", code=2)
    assert not banks["bank-a"].jobs()
    said = p2pfl(*command, "--own", "rows.csv", "--with", "models")
    assert "and not sent: rows.csv" in said
    assert "a library may have: conf/vocabulary.txt" in said
    [job] = banks["bank-a"].jobs()
    assert job.code().script.files.keys() == {"train.py", "conf/a.yaml", "models/b.py", "models/notes.md"}
    assert not any(b"rows.csv" in path.read_bytes() for path in job.terms().files.iterdir())


def test_what_is_written_or_read_by_some_sites_or_no_text_is_each_sites_own(trial):
    write({"cache.json": "", "data/north.csv": "", "data/south.csv": "", "data/x.npz": b"\0", ".env": ""})
    write({"north.py": "", "made.py": ""})
    common = {"listed": ["data"], "written": ["cache.json", "made.py"]}
    note(trial, {"north": "north.py"}, site="north", read=["data/north.csv", "cache.json", ".env"], **common)
    tried(trial, {"made": "made.py"}, site="south", read=["data/south.csv", "cache.json", ".env"], **common)
    pack = pack_of(trial, ["."])
    assert (list(pack.files), pack.own_modules) == (["train.py"], {"made.py": "made", "north.py": "north"})
    assert "data/north.csv" in pack_of(trial, ["data/north.csv"]).files


def test_a_named_module_that_only_some_sites_import_is_undecided(trial):
    write({"train.py": "if 0: import north", "north.py": ""})
    note(trial, {"north": "north.py"}, site="north")
    assert decided(tried(trial, site="south"), ["."]).undecided == {"north.py"}


def test_a_job_names_the_folders_that_its_script_expects_but_none_of_data(trial):
    write(dict.fromkeys(written := ["saved/a.pt", "made/a.pt", "cohort/cache.npz"], ""))
    write({"cohort/rows.npz": b"\0"})
    assert pack_of(tried(trial, read=["cohort/rows.npz"], written=[*written, "made"])).folders == ("saved",)


def test_a_large_dataset_is_own_as_a_folder(trial, monkeypatch):
    monkeypatch.setattr(code, "MAX_FILES", 2)
    write(dict.fromkeys(["data/a/1.txt", "data/a/2.txt", "data/b/1.txt"], ""))
    decision = decided(tried(trial, listed=["data/a", "data/b"]), ["."])
    assert (list(decision.sent), decision.own, decision.undecided) == (["train.py"], {"data"}, set())


@pytest.mark.parametrize("kept_by", ["mode", "gitignore", "repository"])
def test_a_private_module_is_sent_only_if_it_is_named_itself(trial, kept_by):
    write({"train.py": "import keys", "keys.py": "import vault", "keys.txt": ""})
    if kept_by == "mode":
        Path("keys.py").chmod(0o600)
        Path("keys.txt").chmod(0o600)
    elif kept_by == "gitignore":
        write({".gitignore": "keys.*"})
    else:
        subprocess.run(["git", "init", "-q", ".."], check=True)  # noqa: S607
        write({"../.git/info/exclude": "keys.*"})
    tried(trial, {"keys": "keys.py"}, installed={"vault": "1"})
    with pytest.raises(InvalidConfig, match=r"has used keys\.py,.*No folder in --with includes keys\.py"):
        pack_of(trial, ["."])
    assert "keys.py" in pack_of(trial, ["keys.py"]).files
    pack = pack_of(trial, ["."], ["keys.py"])
    assert (list(pack.files), pack.own_modules, pack.packages) == (["train.py"], {"keys.py": "keys"}, ())


@pytest.mark.parametrize("kept_by", ["folder", "link", "linked folder"])
def test_a_module_is_private_by_its_folder_or_its_link(trial, kept_by):
    write({"../store/keys.py": "", ".gitignore": "" if kept_by == "folder" else "vault"})
    if kept_by == "folder":
        Path("../store").rename("vault").chmod(0o700)
    elif kept_by == "link":
        Path("vault").mkdir()
        Path("vault/keys.py").symlink_to("../../store/keys.py")
    else:
        Path("vault").symlink_to("../store")
    assert decided(tried(trial, {"vault.keys": "vault/keys.py"}), ["."]).undecided == {"vault/keys.py"}


@pytest.mark.parametrize("git", ["", "failing"])
def test_nothing_is_sent_if_git_cannot_say_what_it_ignores(trial, monkeypatch, git):
    write({"keys.py": "", "../bin/git": "#!/bin/sh\nexit 128"})
    Path("../bin/git").chmod(0o755 if git else 0o644)
    monkeypatch.setenv("PATH", str(Path("../bin").resolve()))
    assert "keys.py" in pack_of(tried(trial, {"keys": "keys.py"})).files
    write({".gitignore": "keys.py"})
    with pytest.raises(InvalidConfig, match="cannot ask git"):
        pack_of(tried(trial, {"keys": "keys.py"}))


def test_a_search_of_the_root_does_not_send_the_scripts_that_it_meets(trial):
    write({"train.py": "if 0: import net", "net.py": "", "upload.py": "", "tools/export.py": ""})
    tried(trial, listed=[".", "tools"])
    assert decided(trial).undecided == {"upload.py", "tools/export.py"}
    pack = pack_of(trial, ["tools"], ["upload.py"])
    assert (pack.files.keys(), pack.own_modules) == ({"train.py", "net.py", "tools/export.py"}, {})


def test_a_module_that_only_an_own_one_names_is_not_sent(trial):
    write({"train.py": "import here\nif 0: import a", "here.py": "if 0: import login, b", "a.py": "import b"})
    write({"login.py": "import vault", "vault.py": "import login", "b.py": ""})
    pack = pack_of(tried(trial, {"here": "here.py"}), own=["here.py"])
    assert (pack.files.keys(), list(pack.own_modules)) == ({"train.py", "a.py", "b.py"}, ["here.py"])


def test_a_folder_does_not_include_what_a_compiled_library_has_written_in_the_trial(trial):
    write({"scores.csv": "", "rows.csv": "", "notes.txt": ""})
    for name in ("train.py", "notes.txt"):
        os.utime(name, (0, 0))
    decision = decided(tried(trial, read=["rows.csv"], began=time.time() - 60), ["."])
    assert (decision.sent.keys(), decision.undecided) == ({"train.py", "notes.txt"}, {"rows.csv"})


def test_a_folder_does_not_include_what_a_later_trial_may_have_written(trial):
    write({"scores.csv": "", "a.yaml": "", "words.txt": ""})
    tried(trial, read=["a.yaml"])
    for name in ("scores.csv", "a.yaml", "words.txt"):
        os.utime(name, (time.time() + 60,) * 2)
    with pytest.raises(InvalidConfig, match=r"No folder in --with includes scores\.csv, words\.txt\."):
        pack_of(trial, ["."])
    assert pack_of(trial, [".", "words.txt"], ["scores.csv"]).files.keys() == {"train.py", "a.yaml", "words.txt"}


def test_a_module_is_not_private_if_the_script_is_like_it(trial):
    write({"net.py": "", ".gitignore": "*.py"})
    assert "net.py" in pack_of(tried(trial, {"net": "net.py"})).files
    write({"kit/a.py": ""})
    for name in ("train.py", "kit/a.py", "kit"):  # as with umask 077
        Path(name).chmod(0o700)
    assert "kit/a.py" in pack_of(tried(trial, {"kit.a": "kit/a.py"})).files


def test_the_longer_path_wins_and_a_folder_leaves_out_members_and_environments(trial):
    write(dict.fromkeys(["a/x.txt", "a/b/y.txt", "a/b/z.txt", "m/peer.toml", "env/pyvenv.cfg", ".git/config"], ""))
    pack = pack_of(tried(trial, read=["a/b/y.txt"]), [".", "a/b/z.txt"], ["a/b"])
    assert pack.files.keys() == {"train.py", "a/x.txt", "a/b/z.txt"}


def test_a_later_job_keeps_the_choices_but_a_new_file_is_undecided(banks, trial):
    write({"conf/a.yaml": "", "rows.csv": "", "site_a.py": ""})
    tried(trial, {"site_a": "site_a.py"}, read=["conf/a.yaml", "rows.csv"])
    choices = {"with_files": ["conf"], "own_files": ["rows.csv", "site_a.py"]}
    first = banks["bank-a"].propose(like=trial, send_script=True, **choices)
    banks.carry()
    finish(banks, first)
    write({"train.py": "rate = 2"})
    tried(trial, {"site_a": "site_a.py"}, read=["conf/a.yaml", "rows.csv"])
    for earlier in ({"continues": first}, {"like": first}, {"like": trial}):
        job = banks["bank-a"].propose(**earlier, send_script=trial)
        assert job.code().script.files == {"train.py": b"rate = 2", "conf/a.yaml": b""}
        job.withdraw()
    write({"conf/b.yaml": ""})
    tried(trial, read=["conf/b.yaml"])
    with pytest.raises(InvalidConfig, match=r"has used conf/b\.yaml,"):
        banks["bank-a"].propose(continues=first, send_script=trial)


def test_a_folder_in_a_later_job_does_not_include_what_was_own(trial):
    write({"data/rows.csv": "", "../a.yaml": ""})
    earlier = decided(tried(trial, read=["data/rows.csv"]), ["../a.yaml"], ["data"])
    assert earlier.sent.keys() == {"train.py", "a.yaml"}
    later = Decision(trial)
    later.choose(earlier.choices, [Path()], [Path("../a.yaml")])
    assert later.sent.keys() == {"train.py"}


def test_another_members_job_does_not_choose_what_leaves_this_one(banks, trial):
    write({"rows.csv": ""})
    first = banks["bank-a"].propose(like=tried(trial, read=["rows.csv"]), send_script=True, with_files=["rows.csv"])
    banks.carry()
    finish(banks, first)
    assert SCRIPT_FILE in first.terms().proposal.files
    with pytest.raises(InvalidConfig, match=r"has used rows\.csv,"):
        banks["bank-b"].propose(continues=first.id, send_script=trial)
