"""Takes a row from the proposal to the end of its job, with the commands that members type."""

import json
import random
import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager
from functools import lru_cache, partial
from pathlib import Path
from unittest.mock import patch

import torch

from p2pfl import save_model
from p2pfl.core.charter import ConsortiumCharter
from p2pfl.core.script_pack import ScriptPack
from p2pfl.node.disk import home
from p2pfl.node.disk.tracefile import TRACE_FILE
from p2pfl.node.disk.trial_script import Origin, store_script
from tests.combinations.problem import START, frame_of, make_imputer, make_model
from tests.living import Living, make_consortium
from tests.script.inputs.sites import list_for

PROPOSER, CARELESS, UNLUCKY = "site-0", "site-1", "site-2"
"""Only the second saves in the row's way, so that each row also has correct scripts. The third has the row's event."""
SCRIPT = Path(__file__).with_name("train.py")
_parsed = lru_cache(4096)(json.loads)


def lines_of(path):
    """Return the complete lines of a file of JSON lines, which may still be written."""
    return list(map(_parsed, path.read_text().split("\n")[:-1])) if path.exists() else []


@contextmanager
def consortium_for(row, folder):
    """Yield the members' folders by name, and the arguments of the proposal."""
    names = [f"site-{site}" for site in range(row.sites)]
    with ExitStack() as ports:
        settings = {}
        for name in names:
            # A bound socket keeps other tests from the port while its peer is down.
            held = ports.enter_context(socket.socket())
            held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            held.bind(("127.0.0.1", 0))
            address = (f"/ip4/127.0.0.1/tcp/{held.getsockname()[1]}",)
            is_reachable = name == PROPOSER or not row.has_hub
            settings[name] = {"listen": address if is_reachable else ("/ip4/127.0.0.1/tcp/0",), "announce": address}
        # Keys decide the members' places on a ring.
        seeded = partial(home.create_identity, entropy=random.Random(0).randbytes)  # noqa: S311
        with patch.object(home, "create_identity", seeded):
            folders = make_consortium(folder, names, ConsortiumCharter(name="sites", forwarding=True), settings)
        (folder / "row.txt").write_text(str(row))  # pytest shortens the folder's name.
        (folder / "hub.txt").write_text("".join(f"{PROPOSER} {name}\n" for name in names[1:]))
        model = make_model(has_base="large" in row, has_norm="own-statistics" in row)
        model.weight.data, model.bias.data = torch.tensor(START[:, :-1]), torch.tensor(START[:, -1])
        save_model(model, folder / "start.safetensors")
        if "fit" in row:
            (folder / "inputs.json").write_bytes(list_for(make_imputer(), frame_of(0)).content())
        options = [f"--set={setting}" for setting in row.settings]
        if "sent" in row:
            (folder / "trial").mkdir()
            pack = ScriptPack("train.py", {"train.py": SCRIPT.read_bytes()}, own_modules={})
            store_script(folder / "trial", pack, Origin(folder=str(SCRIPT.parent)))
            options += ["--script-from=trial", "--yes"]
        yield folders, ["propose", PROPOSER, "--start=start.safetensors", f"--rounds={row.rounds}", *options]


class Job(Living):
    """The peers and scripts of a row, in the working folder. Each event is a method with the name of its value."""

    def __init__(self, row, folders, python, p2pfl):
        super().__init__(folders)
        self.row, self.p2pfl, self._python = row, p2pfl, python
        self._scripts = {}
        self._others = [name for name in folders if name != UNLUCKY]

    def __exit__(self, *_):
        for name in list(self._scripts):
            self._kill_script(name)
        super().__exit__()

    def agree(self, proposal):
        if "split" in self.row:
            self._close_ports({})  # The firewall has to see each connection begin.
        self.start()
        proposed = self.p2pfl(*proposal)
        assert proposed.code == 0, proposed.error
        (self.proposed,) = self[PROPOSER].jobs()
        self.approve(self.proposed, dataset=None, confirm=lambda *_: None)

    def run(self):
        getattr(self, self.row.values["event"])()
        self.until(lambda: all(script.poll() == 0 for script in self._scripts.values()), "the scripts have ended")
        self.finish(self.proposed)

    def refusal(self):
        """Run one script, which must fail; return what it prints."""
        self.until(lambda: self.proposed.state == "running", "the job has begun")  # Else the script says that it waits.
        self._run_scripts(PROPOSER)
        assert self._scripts[PROPOSER].wait()
        return self.printed(PROPOSER)

    def calm(self):
        self._run_scripts(*self.folders)

    def idle(self):
        """A script makes no steps in the third and the fourth round."""
        (self.folders[UNLUCKY] / "idle-rounds").write_text("2 3")
        self.calm()

    def restart(self, *, with_peer=False):
        """A script is killed in its third round, and the others wait for it."""
        with self._holding(2):
            self._run_scripts(*self.folders)
            self._await_round(2, self.folders)
            self._kill_script(UNLUCKY)
            if with_peer:
                self.kill(UNLUCKY)
                self.start(UNLUCKY)
            self._bring_back(2)

    def reboot(self):
        self.restart(with_peer=True)

    def death(self):
        """A whole site goes down in the third round."""
        with self._holding(2):
            self._run_scripts(*self.folders)
            self._await_round(2, self.folders)
            self._kill_script(UNLUCKY)
            self.kill(UNLUCKY)

    def missed(self):
        """A whole site is down in the third and the fourth round."""
        with self._holding(4):
            self.death()
            self._await_round(4, self._others)
            self.start(UNLUCKY)
            self._bring_back(4)

    def late(self):
        """The others begin without a site, whose script starts in their third round."""
        with self._holding(2):
            self._run_scripts(*self._others)
            self._await_round(2, self._others)
            self._bring_back(2)

    def split(self):
        """In the third round the network splits into pairs, who cannot make a sum. It heals once all sites wait."""

        def waits(name):
            return any(
                line["needed"] and line["seconds"] > 60 and not line["training"] and line["round"] >= 2
                for line in self.trace(name, "waiting")
            )

        sides = {name: site // 2 for site, name in enumerate(self.folders)}
        beyond = {name: {other for other in sides if sides[other] != sides[name]} for name in sides}
        with self._holding(4):
            with self._holding(2):
                self._run_scripts(*self.folders)
                self._await_round(2, self.folders)
                self._close_ports(beyond)
                self.until(lambda: not any(self._links(name) & beyond[name] for name in sides), "the network is split")
            self.until(lambda: all(map(waits, sides)), "all sites wait")
            self._close_ports({})
            self.until(lambda: all(self._links(name) >= beyond[name] for name in sides), "the network has healed")

    def journal(self, name, *events):
        return [line for line in lines_of(self.folders[name] / "journal.jsonl") if line["event"] in events]

    def run_folder(self, name):
        return self.folders[name] / "jobs" / self.proposed.id / "run"

    def trace(self, name, event):
        return [line for line in lines_of(self.run_folder(name) / TRACE_FILE) if line["event"] == event]

    def printed(self, name):
        return Path(f"{name}-script.log").read_text()

    def saving(self, name):
        return self.row.values["saving"] if name == CARELESS else "careful"

    def launch(self, *names):
        for name in names or self.folders:
            self.processes[name] = self._spawn(name, f"{name}.log", "serve", self.folders[name])

    def until(self, condition, what):
        def holds():
            for name, script in self._scripts.items():
                assert not script.poll(), f"the script of {name} has failed:\n{self.printed(name)}"
            return condition() or time.sleep(0.15)  # Polling more often would take CPU time from the peers.

        return super().until(holds, what)

    def _spawn(self, name, log, *words):
        with Path(log).open("a") as file:
            command = [self._python, "-m", "p2pfl", *words]
            return subprocess.Popen(command, cwd=self.folders[name], stdin=subprocess.DEVNULL, stdout=file, stderr=file)

    def _run_scripts(self, *names):
        for name in names:
            command = ("run", *(() if "sent" in self.row else (SCRIPT,)), "--config", ".")
            arguments = (name.removeprefix("site-"), self.row.values["loop"], self.saving(name), str(self.row.rounds))
            arguments += (self.row.values["optimizer"],)
            self._scripts[name] = self._spawn(name, f"{name}-script.log", *command, "--", *arguments)

    def _kill_script(self, name):
        with self._scripts.pop(name) as script:
            script.kill()

    @contextmanager
    def _holding(self, round):
        """Keep the scripts from training in a round, so that no event depends on the machine's speed."""
        Path(f"hold-{round}").touch()
        yield
        Path(f"hold-{round}").unlink()

    def _await_round(self, round, names):
        def have_begun():
            return all(any(line["round"] >= round for line in self.journal(name, "begin")) for name in names)

        self.until(have_begun, f"{', '.join(names)} have made {round} rounds")

    def _links(self, name):
        is_up = {line["neighbor"]: line["up"] for line in self.trace(name, "link")}
        return set(filter(is_up.get, is_up))

    def _close_ports(self, unreachable):
        for name, folder in self.folders.items():
            addresses = [self[other].file.home.config.announce[0] for other in unreachable.get(name, ())]
            (folder / "closed-ports").write_text(" ".join(address.rpartition("/")[2] for address in addresses))

    def _bring_back(self, round):
        def is_back():
            has_begun = len(self.journal(UNLUCKY, "begin")) > before
            return has_begun and self.trace(UNLUCKY, "state")[-1]["round"] >= round

        before = len(self.journal(UNLUCKY, "begin"))
        self._run_scripts(UNLUCKY)
        self.until(is_back, f"{UNLUCKY} is back")
        self.until(lambda: all(UNLUCKY in self._links(name) for name in self._others), f"all have a link to {UNLUCKY}")
