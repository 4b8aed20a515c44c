"""Four banks set up a federation with four commands each. A fifth joins, one leaves, one replaces its lost key.

    python examples/four-banks/rehearsal.py [--run FOLDER] [--seed N] [--loopback]

Each bank has its own folder and, if the system allows it, its own network namespace. The script prints every command
and its output, and also does what people would do: send an invitation, compare the code by telephone, lose a key. It
stops if a command ends with an unexpected exit code. README.md describes the steps and the tables.
"""

import argparse
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from p2pfl.learning.credit import SEGMENTS, draw_credits
from p2pfl.node.disk.home import open_home

ROWS = {"bank-a": 1200, "bank-b": 800, "bank-c": 1600, "bank-d": 1000, "bank-e": 900}
"""Past credits of each bank. A guess at the size of small banks."""
APPLICANTS = 20_000
"""Next year's applicants at each bank; many, because the AUCs to compare differ by less than 0.01."""
OWN_KIND = 0.9
"""The share of a bank's past customers that are of its own kind."""
FOUNDERS, JOINS, LEAVES, LOSES_KEY = tuple(ROWS)[:4], "bank-e", "bank-d", "bank-c"
MANY, ROUNDS = 100_000, 10
"""Rounds of the first charter, which last as long as the members change; and those of the last one."""
TERMS = {"training.local_steps": 20, "training.batch_size": max(ROWS.values()), "task.table.hidden": []}
"""Logistic regression, each step on all rows. Its AUC settles within ten rounds, and then stays there. So the result
does not depend on how many rounds this machine completes while the members change; hidden layers would overfit."""
RANGES = {"age": 100, "income": 500_000, "amount": 200_000, "months": 120, "late_payments": 50}
"""The largest values of columns at any bank."""
PATIENCE = 300
"""Longest time for a command, in seconds: many times what it takes on two slow cores."""


@dataclass(frozen=True)
class Bank:
    """An organization: its folder, its address and its network.

    Attributes:
        inside: the words before a command that run it in the bank's network namespace; empty without namespaces.
        listen: the options for the address at which `p2pfl init` lets the peer listen.
        running: the processes that still run. They are ended with the script.
        peers: its peer among them, if it runs.
    """

    name: str
    folder: Path
    inside: tuple[str, ...]
    listen: tuple[str, ...]
    announce: str
    running: list[subprocess.Popen[str]] = field(default_factory=list)
    peers: list[subprocess.Popen[str]] = field(default_factory=list)

    @property
    def run(self) -> Path:
        """The run folder of its peer, with the trace and the model."""
        return open_home(self.folder / self.name).run_path

    def start(self, *words: str, log: str | None = None) -> subprocess.Popen[str]:
        """Print and start a command. Its output goes to the file `log`, or is kept for `answer`.

        A command that asks whether all members have the same code is told so.
        """
        print(f"{self.name}$ {shlex.join(words)}" + (f" >> {log} 2>&1 &" if log else ""), flush=True)
        program = (str(Path(sys.executable).with_name("p2pfl")), *words[1:])
        with ExitStack() as files:
            output = files.enter_context((self.folder / log).open("a")) if log else subprocess.PIPE
            process = subprocess.Popen(
                (*self.inside, *program), cwd=self.folder, stdin=subprocess.PIPE, stdout=output,
                stderr=subprocess.STDOUT, text=True,
            )  # fmt: skip
        assert process.stdin is not None  # noqa: S101 - it is a pipe
        process.stdin.write("y\n")
        process.stdin.flush()
        self.running.append(process)
        return process

    def answer(self, process: subprocess.Popen[str], *codes: int, show: bool = True) -> str:
        """Wait for a command, print its output, and return it.

        Raises:
            SystemExit: it ended with another exit code than one of `codes`, or than 0 without any.
        """
        text = process.communicate(timeout=PATIENCE)[0] or ""
        self.running.remove(process)
        is_right = process.returncode in (codes or (0,))
        if show or not is_right:
            print("".join(f"    {line}\n" for line in text.splitlines()), end="", flush=True)
        if not is_right:
            raise SystemExit(f"{self.name}: ended with {process.returncode}: {shlex.join(process.args)}")
        return text

    def types(self, *words: str, code: int = 0) -> str:
        """Run a command, and return its output; see `answer`."""
        return self.answer(self.start(*words), code)


def together(commands: Sequence[tuple[Bank, Sequence[str]]], shown: Sequence[str] = tuple(ROWS)) -> list[str]:
    """Run commands of several banks at the same time. Print the outputs of the banks in `shown`, and return all."""
    started = [(bank, bank.start("p2pfl", *words)) for bank, words in commands]
    texts = []
    for bank, process in started:
        if bank.name in shown:
            print(f"{bank.name}:")
        texts.append(bank.answer(process, show=bank.name in shown))
    return texts


# The network


def own_network() -> list[str]:
    """Return the words that run a command in a new network namespace; none if the system does not allow that."""
    if not all(map(shutil.which, ("unshare", "nsenter", "ip"))):
        return []
    probe = "ip link add name probe type bridge && ip link add name one type veth peer name two"
    for words in (["unshare", "--net"], ["unshare", "--user", "--map-root-user", "--net"]):
        if not subprocess.run([*words, "sh", "-c", probe], capture_output=True, check=False).returncode:
            return words
    return []


@contextmanager
def namespaces(run: Path) -> Iterator[list[Bank]]:
    """Give each bank a network namespace with a connection to a common bridge. They end with this process."""
    with ExitStack() as stack:
        system("ip", "link", "set", "lo", "up")
        system("ip", "link", "add", "name", "internet", "type", "bridge")
        system("ip", "link", "set", "internet", "up")
        banks = []
        for number, name in enumerate(ROWS, 1):
            # A namespace exists as long as a process in it. This process ends when its stdin is closed.
            holder = stack.enter_context(
                subprocess.Popen(
                    ["unshare", "--net", "sh", "-c", "echo; exec cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
                )
            )
            assert holder.stdout is not None  # noqa: S101 - it is a pipe
            holder.stdout.readline()
            pid, address = str(holder.pid), f"192.0.2.{number}"  # reserved for documentation by RFC 5737
            system("ip", "link", "add", "name", name, "type", "veth", "peer", "name", "eth0", "netns", pid)
            system("ip", "link", "set", name, "master", "internet", "up")
            inside = ("nsenter", "--target", pid, "--net", "--")
            system(*inside, "ip", "address", "add", f"{address}/24", "dev", "eth0")
            system(*inside, "ip", "link", "set", "eth0", "up")
            system(*inside, "ip", "link", "set", "lo", "up")
            banks.append(Bank(name, run / name, inside, (), f"/ip4/{address}/tcp/4001"))
        yield banks


@contextmanager
def loopback(run: Path) -> Iterator[list[Bank]]:
    """Give each bank a free port on this machine's loopback interface."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in ROWS]
        addresses = [f"/ip4/127.0.0.1/tcp/{each.getsockname()[1]}" for each in sockets]
    named = zip(ROWS, addresses, strict=True)
    yield [Bank(name, run / name, (), ("--listen", address), address) for name, address in named]


def system(*command: str) -> None:
    """Run a system command that must succeed."""
    subprocess.run(command, check=True, stdin=subprocess.DEVNULL)


# The steps


def make_tables(banks: Sequence[Bank], seed: int) -> None:
    """Write each bank's past credits, and next year's applicants."""
    random = np.random.RandomState(seed)
    for kind, bank in enumerate(banks):
        shares = np.full(SEGMENTS, (1 - OWN_KIND) / (SEGMENTS - 1))
        shares[kind % SEGMENTS] = OWN_KIND
        past = draw_credits(random.choice(SEGMENTS, ROWS[bank.name], p=shares).astype(np.int64), random)
        coming = draw_credits(random.randint(SEGMENTS, size=APPLICANTS).astype(np.int64), random)
        past.to_csv(bank.folder / "credits.csv", index=False)
        coming.to_csv(bank.folder / "next-year.csv", index=False)
        bad = (past["default"] == "yes").mean()
        print(f"{bank.name} has credits.csv: {len(past)} rows, mean age {past.age.mean():.0f}, {bad:.0%} defaulted")


def found(banks: Sequence[Bank]) -> None:
    """Take four banks from nothing to a masked round, with four commands each."""
    first, others = banks[0], banks[1:]
    chapter("Command 1: one bank invites, the others join")
    highest = {f"task.table.columns.{name}.high": value for name, value in RANGES.items()}
    settings = {"training.rounds": MANY, **TERMS, **highest}
    invited = [word for other in others for word in ("--member", other.name)]
    changes = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
    words = ("--data", "credits.csv", "--target", "default", "--name", "four-banks", *changes)
    inviting = first.start("p2pfl", "invite", first.name, *invited, *words, *first.listen, "--announce", first.announce)
    invitation = invitation_of(first, 1)
    together([(other, join(other, invitation)) for other in others])
    first.answer(inviting)
    chapter("Command 2: they compare the code by telephone, and all sign")
    together([(bank, ("sign", bank.name)) for bank in banks], shown=[first.name])
    chapter("Command 3: all run the doctor")
    together([(bank, ("doctor", bank.name, "--wait", str(PATIENCE))) for bank in banks], shown=[first.name])
    chapter("Command 4: all train")
    for bank in banks:
        train(bank)
    for bank in banks:
        wait_for_rounds(bank)


def join(bank: Bank, invitation: str) -> tuple[str, ...]:
    """Return the command with which a bank joins."""
    return ("join", invitation, "--name", bank.name, "--data", "credits.csv", *bank.listen, "--announce", bank.announce)


def train(bank: Bank) -> None:
    """Start a bank's peer. It runs on while the members change."""
    bank.peers.append(bank.start("p2pfl", "peer", "--config", bank.name, log="peer.log"))


def invitation_of(bank: Bank, version: int) -> str:
    """Wait for the invitation that a bank's command writes, and return it: the line that people send each other."""
    path = bank.folder / bank.name / f"charter-{version}" / "invitation"
    wait_until(path.exists, f"{bank.name} has no invitation")
    print(f"{bank.name} mails the invitation: {path.read_text().strip()[:60]}...")
    return path.read_text().strip()


def change(banks: Sequence[Bank], members: Mapping[str, Bank]) -> None:
    """Let one bank join, one leave and one replace its key, while the peers of the others train."""
    first = banks[0]
    chapter(f"{JOINS} joins while the others train")
    new = members[JOINS]
    inviting = first.start("p2pfl", "invite", first.name, "--member", new.name)
    joining = new.start("p2pfl", *join(new, invitation_of(first, 2)))
    sign([bank for bank in banks if bank is not first], 2)
    first.answer(inviting)
    new.answer(joining)
    train(new)
    banks = [*banks, new]
    for bank in banks:
        wait_for_rounds(bank)

    chapter(f"{LEAVES} leaves while the others train")
    leaving = members[LEAVES].start("p2pfl", "change", LEAVES, "--leave")
    banks = [bank for bank in banks if bank.name != LEAVES]
    sign(banks, 3)
    members[LEAVES].answer(leaving)
    members[LEAVES].answer(members[LEAVES].peers.pop())
    for bank in banks:
        wait_for_rounds(bank)

    chapter(f"{LOSES_KEY} loses its key, and joins with a new one while the others train")
    loser = members[LOSES_KEY]
    stop(loser)
    (loser.folder / LOSES_KEY / "identity.pem").unlink()
    loser.types("p2pfl", "status", LOSES_KEY)
    inviting = first.start("p2pfl", "invite", first.name, "--member", LOSES_KEY)
    joining = loser.start("p2pfl", *join(loser, invitation_of(first, 4)))
    sign([bank for bank in banks if bank not in (first, loser)], 4)
    first.answer(inviting)
    loser.answer(joining)
    train(loser)
    for bank in banks:
        wait_for_rounds(bank)

    chapter(f"They agree on {ROUNDS} last rounds")
    changing = first.start("p2pfl", "change", first.name, "--rounds", str(ROUNDS))
    sign(banks[1:], 5)
    first.answer(changing)
    for bank in banks:
        bank.answer(bank.peers.pop())
        last = (bank.folder / "peer.log").read_text().splitlines()[-3:]
        print(f"{bank.name}$ tail -3 peer.log", *(f"    {line}" for line in last), sep="\n")


def sign(banks: Sequence[Bank], version: int) -> None:
    """Let banks sign a version of the charter, once their running peers have its draft and all have joined."""
    for bank in banks:
        path = bank.folder / bank.name / f"charter-{version}" / "charter.toml"
        wait_until(path.exists, f"{bank.name} has no draft of version {version}")
    together([(bank, ("sign", bank.name)) for bank in banks], shown=[banks[0].name])


def stop(bank: Bank) -> None:
    """Stop a bank's peer at the end of its round; or at once, if it is just starting again for a new charter."""
    peer = bank.peers.pop()
    print(f"{bank.name}$ kill -TERM {peer.pid}")
    peer.send_signal(signal.SIGTERM)
    bank.answer(peer, 0, -signal.SIGTERM)


def wait_for_rounds(bank: Bank) -> None:
    """Wait until a bank's peer has completed a masked round under its present charter."""

    def is_in_rounds() -> bool:
        if open_home(bank.folder / bank.name).config.next:  # its peer is still under the charter before
            return False
        trace = bank.run / "trace.jsonl"
        lines = trace.read_text().splitlines() if trace.exists() else []
        return any('"event":"round"' in line and '"outcome":"full"' in line for line in lines)

    wait_until(is_in_rounds, f"{bank.name}: its peer completed no round; see {bank.folder / 'peer.log'}")


def wait_until(seen: Callable[[], bool], otherwise: str) -> None:
    """Wait for something that other processes do.

    Raises:
        SystemExit: it did not happen in time.
    """
    until = time.monotonic() + PATIENCE
    while not seen():
        if time.monotonic() > until:
            raise SystemExit(otherwise)
        time.sleep(0.1)


def measure(banks: Sequence[Bank]) -> dict[str, dict[str, float]]:
    """Measure the common model on each bank's applicants, and a model that the bank trains alone."""
    banks[0].types("p2pfl", "status", banks[0].name)
    together([(bank, ("export", bank.name, "model.safetensors")) for bank in banks], shown=[banks[0].name])
    together([(bank, ("alone", bank.name)) for bank in banks], shown=[banks[0].name])
    texts = together([(bank, ("evaluate", bank.name, "next-year.csv")) for bank in banks], shown=[banks[0].name])
    found = {}
    for bank, text in zip(banks, texts, strict=True):
        figures = map(float, re.findall(r"(?:AUC|KS) (\d\.\d+)", text))
        found[bank.name] = dict(zip(("auc_together", "ks_together", "auc_alone", "ks_alone"), figures, strict=True))
        found[bank.name]["applicants"] = int(re.findall(r"model on (\d+)", text)[0])
    return found


def farthest(banks: Sequence[Bank]) -> float:
    """Return the largest difference between any parameter of any two banks' exported models."""
    models = [load_file(bank.folder / "model.safetensors") for bank in banks]
    return max(float(np.ptp(np.stack([model[key] for model in models]), axis=0).max()) for key in models[0])


def chapter(title: str) -> None:
    """Print a heading."""
    print(f"\n{title}\n", flush=True)


def rehearse(banks: Sequence[Bank], run: Path, seed: int) -> None:
    """Set up the federation, change its members while it trains, and compare the results."""
    chapter("The tables")
    for bank in banks:
        bank.folder.mkdir(parents=True)
    make_tables(banks, seed)
    members = {bank.name: bank for bank in banks}
    founders = [members[name] for name in FOUNDERS]
    found(founders)
    change(founders, members)
    banks = [bank for bank in banks if bank.name != LEAVES]
    chapter("Use the model")
    results = measure(banks)
    chapter("Check that the traffic is encrypted")
    banks[0].types("p2pfl", "verify-wire", "--rounds", "2", "--run", "wire")
    chapter("Results on next year's applicants: each bank alone, and together with the others")
    print("bank      rows  AUC alone  together    gain  KS alone  together    gain")
    for name, of in results.items():
        auc, ks = (of[f"{figure}_together"] - of[f"{figure}_alone"] for figure in ("auc", "ks"))
        print(
            f"{name:<8} {ROWS[name]:>5}  {of['auc_alone']:>9.3f} {of['auc_together']:>9.3f}  {auc:>+6.3f}"
            f" {of['ks_alone']:>9.3f} {of['ks_together']:>9.3f}  {ks:>+6.3f}"
        )
    apart = farthest(banks)
    print(f"\nthe models differ by at most {apart:g}; all files are in {run}")
    (run / "report.json").write_text(json.dumps({"banks": results, "apart": apart}, indent=1))


def main(steps: Callable[[Sequence[Bank], Path, int], None] = rehearse, about: str | None = __doc__) -> None:
    """Read the arguments, create the network, run all steps, and end all processes."""
    parser = argparse.ArgumentParser(description=(about or "").partition("\n")[0])
    parser.add_argument("--run", type=Path, default=Path("runs") / time.strftime("four-banks-%Y%m%d-%H%M%S"))
    parser.add_argument("--seed", type=int, default=0, help="random seed for the tables")
    parser.add_argument("--loopback", action="store_true", help="use loopback ports, no network namespaces")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that all processes are ended
    if given.run.exists():
        parser.error(f"{given.run} exists already; name another folder")
    words = [] if given.loopback or given.inside else own_network()
    if words:
        command = [*words, sys.executable, sys.argv[0], "--inside", "--run", str(given.run), "--seed", str(given.seed)]
        os.execvp(command[0], command)  # noqa: S606 - the same program, in another network
    print(
        "each bank is in a network of its own, connected to the others"
        if given.inside
        else "all banks are on this machine's loopback interface"
        + ("" if given.loopback else ": separate networks need unshare, nsenter, ip and the right to use them")
    )
    with (namespaces if given.inside else loopback)(given.run.resolve()) as banks:
        try:
            steps(banks, given.run, given.seed)
        finally:
            left = [process for bank in banks for process in bank.running]
            for process in left:
                process.kill()
                process.wait()


if __name__ == "__main__":
    main()
