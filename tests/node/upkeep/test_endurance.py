"""Three real peers stay up through many jobs, with kills, changed tables and cleaning. Only the ledger grows.

P2PFL_ENDURANCE_JOBS sets the number of jobs, from 8. The figures are printed as a line of JSON; `pytest -s` shows it.
"""

import ctypes
import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from p2pfl import Consortium
from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.consortium.ledger import Version
from p2pfl.gossip.consortium.limits import DAY
from p2pfl.node.upkeep.cleaning import bytes_under
from tests.living import BANKS, Living, make_consortium, write_loans

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(4 * 3600),
    pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "mallinfo2"), reason="reads /proc, and the counts of glibc 2.33"),
]

JOBS = int(os.environ.get("P2PFL_ENDURANCE_JOBS", "200"))
MEMBERS = BANKS[:3]
WITNESS = "bank-a"
"""Its peer is never killed, so whatever a job leaves in memory adds up there."""
PERIOD = max(4, JOBS // 10)
"""So many jobs lie between two cleanings, and as many between two kills of each sort."""

ENTRIES_PER_JOB = 2 + 3 * len(MEMBERS)
"""The proposal and the start, and each member's approval, signature and end."""
PER_JOB = {
    # The ledger's index: an id and a place for each entry; a key, an id, and a list with its items for the job.
    "blocks": 2 * ENTRIES_PER_JOB + 4,
    # The index's tables, which are too large for Python's own allocator, and double as they fill.
    "heap": 1300,
    # The index; what the guards need for a moment at each signature, which the allocator then keeps; and the
    # allocator's rounding, with the spare room of tables that have just doubled.
    "memory": 2600 + 1100 + 800,
    # An entry has 720 bytes on average. The job's folder keeps its terms, and what the guards remember of its rows.
    # `ledger/index` has a row of 52 bytes for each entry, and a brief of the job.
    "disk": (720 + 52) * ENTRIES_PER_JOB + 1100 + 350,
}
"""What must stay of a job: blocks of Python, bytes in use of malloc, resident bytes, and bytes of files."""
NOISE = {
    # The ledger's 256 buckets fill, as do the caches of `isinstance`. A member may have up to four connections, of
    # 350 blocks each, and trio keeps a cancel scope until its deadline has passed.
    "blocks": 3000,
    # Up to four further connections of 45 kB each, and tables of Python that double.
    "heap": 300_000,
    # Stores that fill up to a limit: Python's free tuples, its cache of attribute names, untouched pages of glibc's
    # heap, and what the worker threads use. docs/design/consortium.md has the measurements.
    "memory": 740_000 + 260_000 + 800_000 + 250_000,
    # The terms of a training are longer, and new tables differ in size.
    "disk": 50_000,
}
"""By how much a whole run may grow beyond that."""
COUNTER = """
import ctypes, gc, os, signal, sys

class Mallinfo(ctypes.Structure):
    _fields_ = [
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()
    ]

mallinfo = ctypes.CDLL(None).mallinfo2
mallinfo.restype = Mallinfo

def count_blocks(*_):
    gc.collect()
    sys._clear_type_cache()  # It keeps up to 4,096 strings that nothing else refers to.
    heap = mallinfo()
    os.write(2, b"live blocks: %d, heap: %d\\n" % (sys.getallocatedblocks(), heap.uordblks + heap.hblkhd))

signal.signal(signal.SIGUSR1, count_blocks)
"""
"""The witness's `sitecustomize.py`. Unlike resident memory, these counts have no steps that hide a small leak."""
LASTING = {"files", "options.json", "rows.json", "rows.sketch", "data.json", "begun", "cleaned"}


def begin_a_year_ago(folder):
    """Date the charter back, since a member's entries for one day are used up after about 240 jobs."""
    file = Consortium(folder).file
    file.ledger.versions[file.ledger.present] = Version(file.charter, since=time.time() - 365 * DAY)
    with file.locked():  # The first lock stores the version.
        pass


def propose(banks, number):
    """Propose the next job: mostly a study, and now and then a training."""
    proposer = banks[MEMBERS[number % 3]]
    if number % (5 * PERIOD) == 3:
        return proposer.propose(target="default", dataset="loans", training={"rounds": 2}, tell=str)
    return proposer.propose({"kind": "describe", "columns": ["age", "income"]}, dataset="loans", tell=str)


def run_job(banks, number):
    job = banks.approve(propose(banks, number), tell=str)
    victim = MEMBERS[1 + number // PERIOD % 2]
    if number % PERIOD == 1:  # the peer, at whatever it does after the last approval
        banks.kill(victim)
        banks.start(victim)
    elif number % PERIOD == 2:  # the job's process
        for pid in banks.until(lambda: job_processes(banks, victim)):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    banks.finish(job)
    for name in MEMBERS:
        banks.until(lambda name=name: len(banks.job(name, job).ended) == len(MEMBERS), "all know of all ends")
    return job


def job_processes(banks, name):
    running = []
    for pid in banks.children(name):
        with suppress(OSError):
            if b"consortium.process" in Path(f"/proc/{pid}/cmdline").read_bytes():
                running.append(pid)
    return running


def clean(folder):
    command = [sys.executable, "-m", "p2pfl", "clean", folder, "--older-than", "0", "--yes"]
    subprocess.run(command, check=True, capture_output=True)


def measure(banks):
    process = Path(f"/proc/{banks.processes[WITNESS].pid}")
    status = (process / "status").read_text()
    return {
        "memory": 1024 * int(re.search(r"RssAnon:\s+(\d+)", status)[1]),
        "threads": int(re.search(r"Threads:\s+(\d+)", status)[1]),
        "descriptors": len([*(process / "fd").iterdir()]),
        "disk": max(bytes_under(folder) for folder in banks.folders.values()),
    }


def counting_environment(folder):
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(COUNTER)
    paths = [str(folder), *filter(None, [os.environ.get("PYTHONPATH")])]
    # Threads that overlap, as on a busy machine, would each get a heap. A thread's cache of free chunks counts as used.
    allocator = "glibc.malloc.arena_max=1:glibc.malloc.tcache_count=0"
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths), "GLIBC_TUNABLES": allocator}


def live_memory(banks):
    def counts():
        return re.findall(r"live blocks: (\d+), heap: (\d+)\n", banks.log(WITNESS))

    earlier = len(counts())
    banks.processes[WITNESS].send_signal(signal.SIGUSR1)
    blocks, heap = banks.until(lambda: counts()[earlier:], "the witness has counted its blocks")[0]
    return {"blocks": int(blocks), "heap": int(heap)}


def test_three_peers_stay_up_and_flat(tmp_path):
    notices = {"command": ["tee", "-a", "notices.jsonl"], "events": ["job_failed"]}
    folders = make_consortium(tmp_path, MEMBERS, settings={name: {"notices": notices} for name in MEMBERS})
    for folder in folders.values():
        begin_a_year_ago(folder)
    jobs, samples = [], {}
    with Living(folders, {WITNESS: counting_environment(tmp_path / "counter")}) as banks:
        banks.start()
        for number in range(1, JOBS + 1):
            if number % 3 == 0:  # a new export
                for place, folder in enumerate(folders.values()):
                    write_loans(folder / "loans.csv", seed=100 * number + place)
            jobs.append(run_job(banks, number))
            assert {banks.job(name, jobs[-1]).state for name in MEMBERS} == {"done"}, (number, jobs[-1].problem)
            if number % PERIOD == 0:
                for folder in folders.values():
                    clean(folder)
                samples[number] = measure(banks)
                # Only in the first sample and the last: to collect in between would hide garbage that piles up.
                if number == PERIOD or number + PERIOD > JOBS:
                    samples[number] |= live_memory(banks)
                print(json.dumps({"jobs": number, **samples[number]}), flush=True)  # noqa: T201
        for name in MEMBERS:
            assert [banks[name].job(job.id).view().result for job in jobs] == [job.view().result for job in jobs]
            assert "Traceback" not in banks.log(name)
            assert not (folders[name] / "notices.jsonl").exists()
        with pytest.raises(InvalidConfig, match="cleaned"):
            jobs[0].result()

    first = samples[min(samples)]
    last = samples[max(samples)]
    jobs_between = max(samples) - min(samples)
    growth = {figure: (last[figure] - first[figure]) / jobs_between for figure in PER_JOB}
    print(json.dumps({"jobs": JOBS, "per_job": growth, "first": first, "last": last}))  # noqa: T201
    for job in jobs[: max(samples)]:
        assert {path.name for path in (folders[WITNESS] / "jobs" / job.id).iterdir()} <= LASTING
    for figure, per_job in PER_JOB.items():
        assert growth[figure] < per_job + NOISE[figure] / jobs_between, figure
    assert last["descriptors"] <= first["descriptors"] + 4
    assert last["threads"] <= first["threads"] + 4
