"""Four banks meet once, and then run jobs while a peer is killed, a bank joins and one leaves. An auditor verifies.

    python examples/four-banks/consortium.py [--run FOLDER] [--seed N] [--loopback]

The script prints every command and its output, and stops if something ends otherwise than it should. The banks, their
network and their tables are those of rehearsal.py. README.md describes the steps.
"""

import json
import re
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from rehearsal import (
    FOUNDERS,
    JOINS,
    LEAVES,
    RANGES,
    Bank,
    chapter,
    farthest,
    invitation_of,
    main,
    make_tables,
    sign,
    together,
    wait_until,
)

import p2pfl

REFUSES, KILLED = "bank-d", "bank-c"
SECOND_COLUMNS = ("age", "income", "job")
ROUNDS = 150
"""Of the first job: enough for a peer to be killed in the middle of them."""


def member(bank: Bank) -> p2pfl.Consortium:
    """Return what a notebook at a bank would use. The script only looks through it; all steps are commands."""
    return p2pfl.Consortium(bank.folder / bank.name)


def address(bank: Bank) -> tuple[str, ...]:
    """Return the options with a bank's addresses."""
    return (*bank.listen, "--announce", bank.announce)


def serve(bank: Bank) -> None:
    """Start a bank's standing peer."""
    bank.peers.append(bank.start("p2pfl", "serve", bank.name, log="peer.log"))


def name_dataset(bank: Bank) -> None:
    """Name a bank's table in its peer.toml, as its operator would."""
    print(f'{bank.name} adds to its peer.toml: [datasets.credits] path = "../credits.csv"')
    with (bank.folder / bank.name / "peer.toml").open("a") as file:
        file.write('\n[datasets.credits]\npath = "../credits.csv"\n')


def wait_for_links(banks: Sequence[Bank]) -> None:
    """Wait until the banks are the members, and each one's peer reaches all others."""
    names = {bank.name for bank in banks}
    for bank in banks:

        def is_linked(bank: Bank = bank) -> bool:
            seen = member(bank)
            return {*seen.members} == {bank.name, *seen.peer.linked} == names

        wait_until(is_linked, f"{bank.name} does not reach all members; see {bank.folder / 'peer.log'}")


def meet(banks: Sequence[Bank]) -> None:
    """Found a consortium without a task, with three commands each."""
    first, others = banks[0], banks[1:]
    invited = [word for other in others for word in ("--member", other.name)]
    inviting = first.start("p2pfl", "invite", first.name, *invited, "--name", "four-banks", *address(first))
    invitation = invitation_of(first, 1)
    together([(other, ("join", invitation, "--name", other.name, *address(other))) for other in others], shown=[])
    first.answer(inviting)
    together([(bank, ("sign", bank.name)) for bank in banks], shown=[first.name])
    for bank in banks:
        name_dataset(bank)
        serve(bank)
    wait_for_links(banks)


def propose(bank: Bank, columns: Sequence[str], *words: str) -> str:
    """Let a bank propose a training, with ranges that fit all banks; return the job's id."""
    highest = [f"task.table.columns.{name}.high={value}" for name, value in RANGES.items() if name in columns]
    changes = [word for change in highest for word in ("--set", change)]
    said = bank.types("p2pfl", "propose", bank.name, "--dataset", "credits", "--target", "default", *words, *changes)
    return str(re.findall(r"proposed job (\w+)", said)[0])


def approve(banks: Sequence[Bank], job: str) -> None:
    """Let banks approve a job."""
    together(
        [(bank, ("approve", bank.name, job, "--dataset", "credits", "--yes")) for bank in banks], shown=[banks[0].name]
    )


def finish(banks: Sequence[Bank], job: str) -> None:
    """Wait until a job is done at these banks."""
    for bank in banks:
        handle = member(bank).job(job)
        wait_until(lambda: not handle.state.is_open, f"{bank.name}: job {job} has not ended")  # noqa: B023
        if handle.state != "done":
            raise SystemExit(f"{bank.name}: job {job} has ended as {handle.state}: {handle.problem}")


def kill(bank: Bank, job: str) -> None:
    """Kill a bank's peer in the middle of a job, and start it again."""
    handle = member(bank).job(job)
    wait_until(lambda: (step := handle.step) is not None and step.done >= 3, f"{bank.name} does not train")
    peer = bank.peers.pop()
    print(f"{bank.name}$ kill -KILL {peer.pid}   # in round {handle.step.done}")
    peer.kill()
    bank.answer(peer, -9)
    serve(bank)


def admit(banks: Sequence[Bank], new: Bank) -> None:
    """Let a bank join by the second version of the charter."""
    first = banks[0]
    inviting = first.start("p2pfl", "invite", first.name, "--member", new.name)
    joining = new.start("p2pfl", "join", invitation_of(first, 2), "--name", new.name, *address(new))
    sign(banks[1:], 2)
    first.answer(inviting, show=False)
    new.answer(joining, show=False)
    name_dataset(new)
    serve(new)
    wait_for_links([*banks, new])


def leave(bank: Bank, others: Sequence[Bank]) -> None:
    """Let a bank leave by the third version. Its peer ends by itself."""
    leaving = bank.start("p2pfl", "change", bank.name, "--leave")
    sign(others, 3)
    bank.answer(leaving)
    bank.answer(bank.peers.pop())
    wait_for_links(others)


def audit(bank: Bank, auditor: Bank, job: str) -> None:
    """Give a ledger, a model and its passport to an auditor, who has no key and no network."""
    bank.types("p2pfl", "ledger", bank.name)
    bank.types("p2pfl", "ledger", bank.name, "--output", "ledger.txt")
    bank.types("p2pfl", "export", bank.name, "model.safetensors", "--job", job, "--passport")
    auditor.folder.mkdir()
    for name in ("ledger.txt", "model.safetensors", "model.safetensors.passport"):
        shutil.copy(bank.folder / name, auditor.folder)
    for name, changed in (("ledger.txt", "ledger.txt"), ("model.safetensors.passport", "model.safetensors")):
        auditor.types("p2pfl", "verify", name)
        print(f"somebody changes one byte of {changed}")
        content = bytearray((auditor.folder / changed).read_bytes())
        content[len(content) // 2] ^= 1
        (auditor.folder / changed).write_bytes(content)
        auditor.types("p2pfl", "verify", name, code=1)


def rehearse(banks: Sequence[Bank], run: Path, seed: int) -> None:
    """Run all steps."""
    chapter("The tables")
    for bank in banks:
        bank.folder.mkdir(parents=True)
    make_tables(banks, seed)
    named = {bank.name: bank for bank in banks}
    a, b, c, d = founders = [named[name] for name in FOUNDERS]
    chapter("Four banks meet once")
    meet(founders)

    chapter(f"{a.name} proposes a training, and {b.name} a second one on other columns")
    first = propose(a, tuple(RANGES), "--set", f"training.rounds={ROUNDS}")
    second = propose(b, SECOND_COLUMNS, "--columns", ",".join(SECOND_COLUMNS), "--min-members", "3")
    d.types("p2pfl", "jobs", d.name)
    chapter(f"All approve the first. {REFUSES} refuses the second, and the other three run it")
    d.types("p2pfl", "refuse", d.name, second, "--reason", "we do not share what we know about jobs")
    approve([b, d], first)
    a.types("p2pfl", "approve", a.name, second, "--dataset", "credits", "--yes")
    b.types("p2pfl", "jobs", b.name, second)
    approve([c], second)
    approve([c], first)  # The job starts now. Any earlier, it could end before the peer is killed.

    chapter(f"The peer of {KILLED} is killed, and comes back")
    kill(named[KILLED], first)

    chapter(f"{JOINS} joins while the jobs go on")
    admit(founders, new := named[JOINS])
    finish(founders, first)
    finish([a, b, c], second)
    chapter(f"{LEAVES} leaves")
    leave(d, members := [a, b, c, new])

    chapter("The members of today train on, from the first job's model")
    said = a.types(
        "p2pfl", "propose", a.name, "--dataset", "credits", "--continue", first, "--set", "training.rounds=10"
    )
    third = re.findall(r"proposed job (\w+)", said)[0]
    approve([new, b, c], third)
    finish(members, third)
    a.types("p2pfl", "jobs", a.name)
    measured = new.types("p2pfl", "evaluate", new.name, "next-year.csv", "--job", third)

    chapter("An auditor verifies the ledger, and a model's passport")
    audit(a, replace(a, name="auditor", folder=run / "auditor", running=[], peers=[]), first)
    together([(bank, ("export", bank.name, "model.safetensors", "--job", first)) for bank in (b, c, d)], shown=[])
    apart = farthest(founders)
    for bank in members:
        bank.peers[0].terminate()
    for bank in members:
        bank.answer(bank.peers.pop())
    print(f"\nthe four banks' models of the first job differ by at most {apart:g}; all files are in {run}")
    jobs = {job: member(a).job(job).members for job in (first, second, third)}
    auc = float(re.findall(r"AUC (\d\.\d+)", measured)[0])
    (run / "report.json").write_text(json.dumps({"jobs": jobs, "apart": apart, "auc": auc}, indent=1))


if __name__ == "__main__":
    main(rehearse, __doc__)
