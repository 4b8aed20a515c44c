"""Four members in the working folder, each with a peer, the manual's hook, and a follower for each dataset."""

import re
import shlex
import shutil
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, chdir, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pfl.node.consortium.followed_commands import is_followed
from p2pfl.script.launch.result_file import RESULT_FILE
from tests.docs.deploy_hook import hook_command
from tests.histories.problem import DATASETS, MEMBERS
from tests.living import Living, make_consortium

SCRIPT = Path(__file__).with_name("train.py")
_ADVICE = re.compile(
    r"p2pfl [a-z]+ (?:SCRIPT --config )?(?:\S*/)?(?:[a-d]|FOLDER)\b.*?(?=[,;`]| says| shows| tests|$)", re.MULTILINE
)
"""A command with a member's folder. Without one, a message only mentions it."""


def production(name, file=RESULT_FILE):
    return Path(f"production-{name}", "current", file).absolute()


class Sites(Living):
    members = MEMBERS
    deployed_file = "model.pt"
    """The hook fails if a script has saved under another name."""

    def __init__(self, python, p2pfl):
        self._python, self._p2pfl = python, p2pfl
        self._followers = {}
        self._ports = ExitStack()
        settings = {name: self._settings(name) for name in self.members}
        super().__init__(make_consortium(Path.cwd(), self.members, settings=settings))
        for name in self.members:
            self.configure(name, lambda values: values.update(datasets={dataset: {} for dataset in DATASETS}))

    def __exit__(self, *_):
        for follower in self._followers.values():
            follower.terminate()
        super().__exit__()
        for follower in self._followers.values():
            follower.wait()
        self._ports.close()

    def _settings(self, name):
        held = self._ports.enter_context(socket.socket())  # This keeps other tests from the port during a restart.
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        address = (f"/ip4/127.0.0.1/tcp/{held.getsockname()[1]}",)
        notices = {"command": tuple(hook_command(production(name).parent, needs=self.deployed_file))}
        return {"listen": address, "announce": address, "stop_seconds": 2.0, "notices": notices}

    def spawn(self, log, *words):
        with Path(f"{log}.log").open("a") as file:
            command = [self._python, "-m", "p2pfl", *words]
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)

    def launch(self, *names):
        for name in names or self.members:
            self.processes[name] = self.spawn(name, "serve", name)

    def kill(self, name, how):
        def is_missed():
            return not self[name].peer.is_serving and not any(name in self[each].peer.linked for each in self.processes)

        super().kill(name, how)
        self.until(is_missed, f"all have lost {name}")

    def stop_followers(self, name):
        for dataset in DATASETS:
            if follower := self._followers.pop((name, dataset), None):
                follower.terminate()
                follower.wait()

    def copy(self, name, target, *without):
        with self[name].file.locked(), suppress(shutil.Error):  # Sockets cannot be copied.
            shutil.copytree(self.folders[name], target, ignore=shutil.ignore_patterns(*without))

    def restore(self, name, backup):
        """Take the manual's steps."""
        self.stop_followers(name)
        self.kill(name, signal.SIGTERM)
        entries = len(self._clients.pop(name).file.ledger.entries)
        shutil.rmtree(self.folders[name])
        shutil.move(backup, self.folders[name])
        self.start(name)
        self.follow(name)
        self.until(lambda: len(self[name].file.ledger.entries) >= entries, f"{name} has the ledger again")
        self.command("ledger", name, "--confirm", "--yes")

    def follow(self, name):
        """Start a member's followers, or restart them."""
        self.stop_followers(name)
        for dataset in DATASETS:
            words = ("run", SCRIPT, "--config", name, "--follow", "--dataset", dataset, "--", name, dataset)
            self._followers[name, dataset] = self.spawn(f"{name}-{dataset}", *words)
        self.until(lambda: all(is_followed(self[name].file.home, each) for each in DATASETS), f"{name} follows")

    def until(self, condition, what):
        def holds():
            for key, follower in self._followers.items():
                assert follower.poll() is None, f"the follower {key} has ended"
            return condition() or time.sleep(0.15)

        return super().until(holds, what)

    def command(self, *words):
        """Run a command that must be accepted, and return what it prints."""
        ended = self._p2pfl(*words)
        line = shlex.join(["p2pfl", *map(str, words)])
        with (self.folders["a"].parent / "commands.log").open("a") as log:
            log.write(f"$ {line}\n{ended.out}{ended.error}\n")
        assert ended.code == 0, f"{line}: {ended.error}"
        return ended.out + ended.error

    def try_advice(self, name, text):
        """Run each command in a message to a member, on a copy of its folder, so that the history stays as it is."""
        for words in advice_in(text, name):
            if words[0] == "doctor":  # It changes nothing, and would find a copy's port taken.
                self.command(*words)
                continue
            with TemporaryDirectory(dir=".") as copy, chdir(copy):
                self.copy(name, name)
                self.command(*words)


def advice_in(text, name):
    """Return the words of each command that a message advises, with its placeholders filled in."""
    filled = {"FOLDER": name, str(Path.cwd() / name): name, "FILE": "model.safetensors", "SCRIPT": SCRIPT}
    commands = [shlex.split(line)[1:] for line in dict.fromkeys(_ADVICE.findall(text))]
    commands = [[filled.get(word, word) for word in words] for words in commands]
    return [[*words, "--yes"] if words[0] == "approve" else words for words in commands]
