"""Three real peers stay up through many jobs, with kills, changed tables and cleaning. Only the ledger grows.

P2PFL_ENDURANCE_JOBS sets the number of jobs. The figures are printed as a line of JSON; `pytest -s` shows it.
"""

import json
import os
import re
import signal
import statistics
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.upkeep.cleaning import bytes_under
from tests.living import BANKS, Living, make_consortium, write_loans

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(4 * 3600),
    pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="reads /proc"),
]

JOBS = int(os.environ.get("P2PFL_ENDURANCE_JOBS", "200"))
MEMBERS = BANKS[:3]
WITNESS = "bank-a"
"""Its peer is never killed, so whatever a job leaves in memory adds up there."""
PERIOD = max(4, JOBS // 10)
"""So many jobs lie between two cleanings, and as many between two kills of each sort."""
MEMORY_PER_JOB = 7000
"""Resident bytes. From job 100 to 200 a peer grew by 6,200 a job, of which the ledger's index takes 2,500."""
MEMORY_NOISE = 1_000_000
"""Bytes by which a whole run may grow beyond that, while Python's and the allocator's caches fill."""
DISK_PER_JOB = 9500
"""Bytes that must stay: the job's entries in the ledger, its terms, and what the guards remember of its rows."""
LASTING = {"files", "options.json", "rows.json", "rows.sketch", "data.json", "begun", "cleaned"}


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


def test_three_peers_stay_up_and_flat(tmp_path):
    notices = {"command": ["tee", "-a", "notices.jsonl"], "events": ["job_failed"]}
    folders = make_consortium(tmp_path, MEMBERS, settings={name: {"notices": notices} for name in MEMBERS})
    jobs, samples = [], {}
    with Living(folders) as banks:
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
                print(json.dumps({"jobs": number, **samples[number]}), flush=True)  # noqa: T201
        for name in MEMBERS:
            assert [banks[name].job(job.id).view().result for job in jobs] == [job.view().result for job in jobs]
            assert "Traceback" not in banks.log(name)
            assert not (folders[name] / "notices.jsonl").exists()
        with pytest.raises(InvalidConfig, match="cleaned"):
            jobs[0].result()

    growth = {
        figure: statistics.linear_regression([*samples], [sample[figure] for sample in samples.values()]).slope
        for figure in ("memory", "disk")
    }
    first, last = samples[min(samples)], samples[max(samples)]
    print(json.dumps({"jobs": JOBS, "bytes_per_job": growth, "first": first, "last": last}))  # noqa: T201
    for job in jobs[: max(samples)]:
        assert {path.name for path in (folders[WITNESS] / "jobs" / job.id).iterdir()} <= LASTING
    assert growth["memory"] < MEMORY_PER_JOB + MEMORY_NOISE / JOBS
    assert growth["disk"] < DISK_PER_JOB
    assert last["descriptors"] <= first["descriptors"] + 4
    assert last["threads"] <= first["threads"] + 4
