"""A forked copy behaves like a fresh process. A tiny `timm` stands in for a slow library."""

import json
import os
import select
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from p2pfl.script.role import Role
from p2pfl.script.runner import command_for
from p2pfl.trial.copies import Copy, ScriptFailed
from p2pfl.trial.run import Trial
from p2pfl.trial.settings import TrialSettings
from p2pfl.trial.starter import Fork, Starter

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks copies")

LIBRARY = "import os\nPID = os.getpid()\nMODE = os.environ.get('MODE')\n"
NATIVE_THREAD = """
import ctypes
libc = ctypes.CDLL(None)
libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.pause, None)
"""
HEAD = """
import json, os, sys
def show(**values):
    import timm
    print(json.dumps({"is_fork": timm.PID != os.getpid(), "mode": timm.MODE, **values}))
"""


class Copies:
    def __init__(self, cleanup):
        self.starter = cleanup.enter_context(closing(Starter()))
        self.cleanup = cleanup
        self.count = 0

    def write(self, script, library="", leading=""):
        Path("train.py").write_text(leading + HEAD + script)
        Path("site/timm.py").write_text(LIBRARY + library)

    def start(self, *arguments, script=Path("train.py"), **variables):
        mode = "local-only" if self.count else "centralized"
        role = Role(str(Path.cwd() / "trial"), mode, self.count, peers=3, alpha=None, seed=5, launcher=os.getpid())
        self.count += 1
        copy = Copy(role, command_for(script, arguments), os.environ | variables, self.starter)
        self.cleanup.callback(copy.stop)
        return copy

    def run(self, *arguments, **options):
        """Return what the next copy has shown, and its exit code."""
        copy = self.start(*arguments, **options)
        code = copy._process.wait()
        with suppress(ScriptFailed):  # It has not joined.
            copy.poll()
        log = (copy.role.folder / "log.txt").read_text()
        assert log.startswith("{"), log
        return json.loads(log.splitlines()[0]) | {"code": code}


@pytest.fixture
def copies(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("site").mkdir()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    with ExitStack() as cleanup:
        yield Copies(cleanup)


PROCESS = """
import gc, random, signal, threading, numpy, timm
show(
    arguments=[__name__, sys.argv, sys.orig_argv, sys.path, os.getcwd()],
    environment={name: value for name, value in os.environ.items() if name not in ("P2PFL_TRIAL", "P2PFL_OUTPUT")},
    signals=[str(signal.getsignal(each)) for each in signal.Signals],
    threads=[each.name for each in threading.enumerate()],
    files=[os.listdir("/proc/self/fd"), sys.stdin.read()],
    flags=[gc.isenabled(), os.getsid(0) == os.getpid()],
    draws=[random.random(), numpy.random.rand()],
)
"""


@pytest.mark.parametrize("script", [Path("train.py"), "train"])
def test_a_fork_has_the_state_of_a_fresh_process(copies, script):
    copies.write(PROCESS, library="import rich.style; os.environ['OF_LIBRARY'] = '1'")
    first = copies.run("north", script=script)
    assert not first["is_fork"]
    fresh = copies.run("north", script=script, P2PFL_NO_FORK="1")
    del fresh["environment"]["P2PFL_NO_FORK"]
    assert fresh == first
    assert copies.run("north", script=script) == first | {"is_fork": True}
    assert copies.run("south", "-x", script=script)["arguments"][1][1:] == ["south", "-x"]


def test_the_first_copy_shares_the_leading_imports_and_logs_what_they_print(copies):
    library = "import warnings\nprint('loading')\nwarnings.warn('old', stacklevel=2)"
    copies.write("show()", library, leading='"""Trains."""\nimport os\nimport timm')
    first = copies.start()
    assert first._process.wait() == 0
    printed, warned, _, shown = (first.role.folder / "log.txt").read_text().splitlines()
    assert printed == "loading"
    assert warned.endswith("train.py:3: UserWarning: old")
    assert json.loads(shown)["is_fork"]


def test_a_leading_import_fails_with_the_scripts_traceback(copies):
    copies.write("", "1 / 0", leading="import timm")
    first = copies.start()
    first._process.wait()
    with pytest.raises(ScriptFailed) as raised:
        first.poll()
    assert raised.value.output.splitlines()[1].endswith('train.py", line 1, in <module>')


@pytest.mark.parametrize(
    ("leading", "library"),
    [
        pytest.param("import own\nimport timm", "", id="an own module first"),
        pytest.param("import timm", "import numpy\nnumpy.random.rand()", id="a draw"),
        pytest.param("import timm", NATIVE_THREAD, id="a native thread"),
    ],
)
def test_leading_imports_that_cannot_be_shared_run_in_each_copy(copies, leading, library):
    Path("own.py").write_text("import os\nos.environ['MODE'] = 'own'")
    copies.write("import numpy\nshow(draw=numpy.random.rand())", library, leading)
    first = copies.run()
    assert not first["is_fork"]
    assert copies.run() == first


@pytest.mark.parametrize("library", ["driver = open('/dev/zero')", "1 / 0"])
def test_the_first_copy_outlives_a_refusal_to_fork(copies, library):
    os.mkfifo("gate")
    copies.write("if sys.argv[1:]: open('gate').read()", library)
    first = copies.start("wait")
    copies.starter.preload("timm")
    second = copies.start()
    assert not isinstance(second._process, Fork)
    assert first._process.poll() is None
    Path("gate").write_text("")
    assert first._process.wait() == 0


def test_a_fork_runs_all_exit_handlers(copies):
    copies.write(NATIVE_ENDING)
    copy = copies.start(PYTHONUNBUFFERED="")
    assert copy._process.wait() == 0
    assert (copy.role.folder / "log.txt").read_text().split() == ["thread", "atexit", "C", "handler"]


def test_triton_lists_no_leaks_in_a_fork(copies):
    pytest.importorskip("triton")
    copies.write("", "import triton", "import timm")
    copy = copies.start()
    assert copy._process.wait() == 0
    assert not (copy.role.folder / "log.txt").read_text()


def test_what_a_successful_copy_has_left_running_goes_on(copies):
    os.mkfifo("upload")
    leave = "from p2pfl.script.role import own_role\nown_role().tell('arrived', gate='leave')"
    copies.write(f"import subprocess\nsubprocess.Popen('echo whole > upload', shell=True)\n{leave}")
    copy = copies.start()
    copy._process.wait()
    copy.poll()
    copy.stop()
    os.killpg(copy._process.pid, 0)
    assert Path("upload").read_text() == "whole\n"


NATIVE_ENDING = """
import atexit, ctypes, threading
libc = ctypes.CDLL(None)
libc.strdup.restype = ctypes.c_void_p
libc.__cxa_atexit(libc.puts, ctypes.c_void_p(libc.strdup(b"handler")), None)
libc.puts(b"C")
atexit.register(print, "atexit")
threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
"""
ENDING = """
import atexit, threading, timm
timm.cycle = vars(timm)
timm.log = log = open("ending", "w")
atexit.register(log.write, "atexit")
threading.Thread(target=lambda: (threading.main_thread().join(), log.write("thread, "))).start()
show()
exec(sys.argv[1])
"""


def test_a_fork_ends_like_a_fresh_process(copies):
    copies.write(ENDING)
    copies.run("pass")
    for ending, code in {"pass": 0, "sys.exit(7)": 7, "1 / 0": 1, "os.kill(os.getpid(), 2)": -signal.SIGINT}.items():
        assert copies.run(ending) == {"is_fork": True, "mode": None, "code": code}
        assert Path("ending").read_text() == "thread, atexit"
    assert copies.run("os.kill(os.getpid(), 15)")["code"] == -signal.SIGTERM


HELD_BY_LIBRARY = """
import gc, io, timm, weakref

def save(*_, mkdir=os.mkdir):
    mkdir("saved")

class Logger:
    __del__ = save

def history():
    try:
        yield
    finally:
        save()

def started(generator):
    next(generator)
    return generator

def watched():
    thing = type("Thing", (), {})()
    return [weakref.ref(thing, save), thing]

def unflushed(file):
    file.write("whole")
    return file

timm.cycle = [vars(timm), eval(sys.argv[1])]
show()
"""


@pytest.mark.parametrize("held", ["Logger()", "started(history())", "[Logger(), gc.freeze()]"])
def test_the_scripts_objects_are_finalized_at_exit(copies, held):
    copies.write(HELD_BY_LIBRARY)
    for _ in ("first", "fork"):
        assert copies.run(held)["code"] == 0
        Path("saved").rmdir()


def test_a_pipe_that_is_still_open_gets_its_content(copies):
    copies.write(HELD_BY_LIBRARY)
    os.mkfifo("pipe")
    with Path("pipe").open("r+b", buffering=0) as pipe:
        os.set_blocking(pipe.fileno(), False)
        copies.run("unflushed(open('pipe', 'w'))")
        assert pipe.read(9) == b"whole"


@pytest.mark.parametrize(
    ("held", "is_freed"),
    [
        ("[history(), io.BytesIO(), open(__file__), open('closed', 'w').close()]", False),
        ("type('Meta', (type,), {'__hash__': None})('Unit', (), {})()", False),
        ("os.open('of-a-native-library', os.O_WRONLY | os.O_CREAT)", True),
        ("watched()", True),
        ("setattr(sys, 'stderr', io.StringIO())", True),
    ],
)
def test_a_fork_frees_the_libraries_only_if_the_script_could_lose_something(copies, held, is_freed):
    library = "cycle_of_its_own = type('Own', (), {'__del__': lambda _, mkdir=os.mkdir: mkdir('freed')})()"
    copies.write(HELD_BY_LIBRARY, library, leading="import timm")
    assert copies.run(held) == {"is_fork": True, "mode": None, "code": 0}
    assert Path("freed").exists() == is_freed


@pytest.mark.parametrize(
    ("script", "library"),
    [
        pytest.param("os.environ['MODE'] = 'own'", "", id="a variable before the import"),
        pytest.param("sys.path.insert(0, 'vendor')", "", id="another search path"),
        pytest.param("os.chdir('site')", "", id="another working folder"),
        pytest.param("open('timm.py', 'w').write(open('site/timm.py').read())", "", id="a local library"),
        pytest.param("open('sched.py', 'w').close()", "import sched", id="a local module that it imports"),
        pytest.param("", "driver = open('/dev/zero')", id="an open device, as after CUDA's start"),
        pytest.param("", "from threading import *\nThread(target=Event().wait, daemon=True).start()", id="a thread"),
        pytest.param("", NATIVE_THREAD, id="a native thread"),
        pytest.param("", "import sys\nsys.modules['jax'] = os", id="a framework with native threads"),
        pytest.param("", "import random\nrandom.random()", id="a draw"),
    ],
)
def test_each_copy_imports_what_cannot_be_shared(copies, script, library):
    copies.write(f"{script}\nshow()", library)
    assert copies.run() == copies.run()


def test_threads_that_end_before_a_fork_do_not_prevent_it(copies):
    copies.write("import numpy\nshow()")
    assert [copies.run(OPENBLAS_NUM_THREADS="2")["is_fork"] for _ in range(2)] == [False, True]


def test_a_copy_that_fails_over_a_file_which_another_has_removed_is_told_of_its_own_folder(copies):
    copies.write("os.remove('epoch-0.pt')")
    Path("epoch-0.pt").touch()
    trial = Trial(Path("trial"), TrialSettings(Path("train.py"), {"training": {"rounds": 1}}), print, debug=False)
    for _ in range(2):
        trial._started.append(copies.start())
        trial._gpu_turns[trial._started[-1]] = 0
        trial._started[-1]._process.wait()
    with pytest.raises(ScriptFailed, match=r"may have changed epoch-0\.pt; write into federation\.output"):
        trial._poll(trial._started[1])


def test_imports_before_a_local_library_are_shared(copies):
    Path("pandas.py").write_text(LIBRARY)
    copies.write("import timm, pandas\nshow(is_own=pandas.PID == os.getpid())")
    copies.run()
    assert copies.run() == {"is_fork": True, "is_own": True, "mode": None, "code": 0}


def test_a_variable_that_only_one_site_sets_reaches_its_library(copies):
    copies.write("if sys.argv[1:]: os.environ['MODE'] = sys.argv[1]\nimport timm\nos.environ['LATER'] = ''\nshow()")
    copies.run()
    assert copies.run("south") == {"is_fork": False, "mode": "south", "code": 0}
    assert copies.run() == {"is_fork": True, "mode": None, "code": 0}


def test_a_copy_on_another_gpu_is_a_fresh_process(copies):
    copies.write("show()")
    forks = [copies.run(CUDA_VISIBLE_DEVICES=gpus)["is_fork"] for gpus in ("0,1", "1,0", "0,1")]
    assert forks == [False, False, True]


def test_without_forks_a_patch_reaches_the_library_that_is_imported_after_it(copies):
    copies.write("import numpy\nnumpy.pi = 3\nshow()", library="from numpy import pi as MODE")
    assert [copies.run(P2PFL_NO_FORK="1")["mode"] for _ in range(2)] == [3, 3]


def test_a_mac_never_forks(copies, monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    copies.write("show()")
    assert copies.run() == copies.run()


@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="this Python was built without pidfd_open")
def test_a_fork_ends_with_its_server(copies):
    copies.write("show()\nif sys.argv[1:]: import signal; signal.pause()")
    copies.run()
    copy = copies.start("hang")
    descriptor = os.pidfd_open(copy._process.pid)
    copies.cleanup.callback(os.close, descriptor)
    copies.starter.close()
    assert select.select([descriptor], [], [], 60)[0]
    with pytest.raises(ScriptFailed, match="was killed"):
        copy.poll()


SECRETS = """
import timm, multiprocessing, secrets, ssl, numpy, own
keys = [own.KEY, secrets.token_bytes(), ssl.RAND_bytes(16), numpy.random.default_rng().bytes(16)]
show(secrets=[each.hex() for each in (*keys, multiprocessing.current_process().authkey)])
"""


def test_forks_share_no_secret(copies):
    Path("site/own.py").write_text("import os\nKEY = os.urandom(16)")
    copies.write(SECRETS, library="import multiprocessing, secrets, ssl\nssl.RAND_bytes(1)")
    _, one, other = (copies.run() for _ in range(3))
    assert one["is_fork"]
    assert set(one["secrets"]).isdisjoint(other["secrets"])


TORCH = """
import torch

class Batch:
    def __init__(self, rows):
        self.values = [rows, torch.rand(1).item()]

if __name__ == "__main__":
    loader = torch.utils.data.DataLoader(
        range(4), 2, shuffle=True, collate_fn=Batch, num_workers=1, multiprocessing_context=sys.argv[1]
    )
    total = (torch.rand(300, 300) @ torch.rand(300, 300)).sum().item()
    show(batches=[batch.values for batch in loader], total=total, threads=torch.get_num_threads())
"""


def test_torch_draws_the_same_in_a_fork_with_threads_and_spawned_workers(copies):
    copies.write(TORCH)
    first = copies.run("fork", OMP_NUM_THREADS="2")
    assert copies.run("spawn", OMP_NUM_THREADS="2") == first | {"is_fork": True}


def test_a_copy_reaches_join_before_the_next_starts_because_sites_may_share_a_scratch_file(copies):
    copies.write("import p2pfl.script.role as roles\nroles.own_role().wait_at('join')")
    trial = Trial(Path("trial"), TrialSettings(Path("train.py"), {"training": {"rounds": 1}}, []), print, debug=False)
    trial._starter, trial._cleanup = copies.starter, copies.cleanup
    for index in range(3):
        assert trial._start("local-only", index).record.gates == {"join"}


def run_as_member(*arguments):
    return subprocess.check_output(command_for(Path("train.py"), arguments), text=True)


def test_a_member_collects_no_garbage_of_leading_imports_but_its_own(copies):
    copies.write(
        "show(enabled=[timm.ENABLED, gc.isenabled()])", "import gc\nENABLED = gc.isenabled()", "import gc, timm"
    )
    assert json.loads(run_as_member())["enabled"] == [False, True]


def test_a_member_with_triton_exits_without_a_list_of_leaks(copies):
    pytest.importorskip("triton")
    Path("train.py").write_text("import triton\n")
    assert subprocess.run(command_for(Path("train.py"), []), capture_output=True, check=True).stderr == b""


def test_a_members_objects_are_finalized_at_exit(copies):
    copies.write(HELD_BY_LIBRARY, leading="import timm")
    run_as_member("Logger()")
    assert Path("saved").exists()


UNCLOSED = """
scores = open(sys.argv[1], "w")
scores.write("0.9")
show()
if "exits" in sys.argv:
    sys.exit()
"""


@pytest.mark.parametrize("script", [Path("train.py"), "train"])
def test_a_file_that_the_script_leaves_open_has_its_last_lines(copies, script):
    copies.write(UNCLOSED, leading="import timm")
    for name in ("member", "exits"):
        subprocess.check_output(command_for(script, [name]))
    for name in ("first", "fork"):
        copies.run(name, script=script)
    assert [Path(name).read_text() for name in ("member", "exits", "first", "fork")] == ["0.9"] * 4


def test_a_members_native_writer_in_a_cycle_completes_its_file(copies):
    copies.write(NATIVE_WRITER, leading="import timm")
    run_as_member()
    assert not Path("results.db-wal").exists()


NATIVE_WRITER = """
import sqlite3
results = sqlite3.connect("results.db")
results.executescript("pragma journal_mode=wal; create table scores (auc)")
"""


def test_a_members_spawned_worker_returns_the_scripts_own_class(copies):
    copies.write(SPAWNING, library="import multiprocessing", leading="import timm")
    assert run_as_member() == "Batch\n"


SPAWNING = """
import multiprocessing
class Batch: ...
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(type(pool.apply_async(Batch).get(60)).__name__)
"""


def test_joblib_does_not_end_the_sharing_although_its_import_sets_a_variable(copies):
    copies.write("show()", leading="import joblib\nimport timm")
    assert copies.run()["is_fork"]
