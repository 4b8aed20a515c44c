"""The parts of vertical.py that measure matching. Two members have telephone numbers, four fifths of them in common."""

import multiprocessing
import os
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.suite import suite
from p2pfl.demo.consortium import found_consortium, serving
from p2pfl.node.consortium.client import Consortium
from p2pfl.vertical.job.curve_workers import CurveWorkers
from p2pfl.vertical.rehearsal import rehearse
from p2pfl.vertical.rows.people import People
from p2pfl.vertical.terms import VerticalTerms

Figures = dict[str, float]
TARGETS = {
    "transfers_over_curve": ("at most", 0.1),
    "tenfold_over_match": ("at most", 12),
    "tenfold_peak_gb": ("at most", 3.0),
    "two_cores_over_one": ("at least", 1.7),
}
FIRST_NUMBER = 13_800_000_000
RSS_BYTES = 1 if sys.platform == "darwin" else 1024


class Cost(NamedTuple):
    """Of one match.

    Attributes:
        seconds: the processor time of both peers with their jobs, from their start until both have common.csv.
        command_seconds: that of proposing and approving, which read the tables too.
        peak_gb: the memory of the largest process.
    """

    seconds: float
    command_seconds: float
    peak_gb: float


def numbers_of(ids: int) -> dict[str, range]:
    shop_first = FIRST_NUMBER + ids // 5
    return {"bank": range(FIRST_NUMBER, FIRST_NUMBER + ids), "shop": range(shop_first, shop_first + ids)}


def write_ids(path: Path, numbers: range) -> None:
    shuffled = np.random.default_rng(numbers.start).permutation(len(numbers)) + numbers.start
    with path.open("w") as file:
        file.write("id\n")
        for piece in np.array_split(shuffled, 100):
            file.write("".join(f"{number}\n" for number in piece.tolist()))


def match_between_peers(ids: int, tags: str, suite_name: str) -> Cost:
    numbers = numbers_of(ids)
    with tempfile.TemporaryDirectory() as made:
        folder = Path(made)
        found_consortium(folder, suite_name, dict.fromkeys(numbers, ("ids", {"id": []})))
        for name, its_numbers in numbers.items():
            write_ids(folder / name / "ids.csv", its_numbers)
        with serving(folder / "bank") as first, serving(folder / "shop") as second:
            start = time.process_time()
            terms = {"kind": "vertical", "action": "match", "most_ids": ids, "tags": tags}
            job = Consortium(folder / "bank").propose(terms, options={"id": "id"})
            theirs = Consortium(folder / "shop").job(job.id, patience=600).approve(id="id", consent="transfers")
            command_seconds = time.process_time() - start
            while job.state.is_open or theirs.state.is_open:
                time.sleep(0.5)
            usages = []
            for peer in (first, second):
                peer.kill()
                usages.append(os.wait4(peer.pid, 0)[2])  # With the processes that the peer has waited for.
        common = np.arange(numbers["shop"].start, numbers["bank"].stop)
        for each in (job, theirs):
            if not np.array_equal(np.loadtxt(each.result().common_file, np.int64, skiprows=1), common):
                sys.exit("the match is wrong")
    seconds = sum(usage.ru_utime + usage.ru_stime for usage in usages)
    return Cost(seconds, command_seconds, max(usage.ru_maxrss for usage in usages) * RSS_BYTES / 1e9)


@cache
def cost_of(ids: int, tags: str, suite_name: str) -> Cost:
    # In a new process, because the peers would inherit this one's peak of memory as their own.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(match_between_peers, ids, tags, suite_name).result()


def match(ids: int, suite_name: str) -> Figures:
    transfers = cost_of(ids, "transfers", suite_name)
    curve = cost_of(ids, "curve", suite_name)
    return {
        "ids": ids,
        "transfers_seconds": transfers.seconds,
        "curve_seconds": curve.seconds,
        "commands_seconds": transfers.command_seconds,
        "transfers_peak_gb": transfers.peak_gb,
        "curve_peak_gb": curve.peak_gb,
        "transfers_over_curve": transfers.seconds / curve.seconds,
    }


def tenfold(ids: int, suite_name: str) -> Figures:
    small = cost_of(ids, "transfers", suite_name)
    large = cost_of(10 * ids, "transfers", suite_name)
    return {
        "transfers_seconds": small.seconds,
        "tenfold_seconds": large.seconds,
        "tenfold_over_match": large.seconds / small.seconds,
        "tenfold_peak_gb": large.peak_gb,
    }


def openmined(ids: int, suite_name: str) -> Figures:
    try:
        import private_set_intersection.python as psi  # noqa: PLC0415
    except ImportError:
        print("openmined: left out; to measure it, pip install openmined.psi")
        return {}
    ours = cost_of(ids, "transfers", suite_name)
    bank, shop = (list(map(str, numbers)) for numbers in numbers_of(ids).values())
    start = time.process_time()
    client = psi.client.CreateWithNewKey(True)  # True: it learns the ids, and not only their number.
    server = psi.server.CreateWithNewKey(True)
    setup = server.CreateSetupMessage(1e-9, ids, shop, psi.DataStructure.RAW)
    common = client.GetIntersection(setup, server.ProcessRequest(client.CreateRequest(bank)))
    seconds = time.process_time() - start
    if len(common) != ids - ids // 5:
        sys.exit("the match of openmined.psi is wrong")
    return {"openmined_seconds": seconds, "transfers_over_openmined": ours.seconds / seconds}


def cores(ids: int, suite_name: str) -> Figures:
    members = {
        name: People([b"%d" % number for number in numbers], np.arange(ids), np.empty((0, ids)))
        for name, numbers in numbers_of(ids).items()
    }
    terms = VerticalTerms(action="count", holder="bank", most_ids=ids)
    seconds = {}
    for count in (1, 2):
        start = time.monotonic()
        with ThreadPoolExecutor(count) as pool, CurveWorkers(count) as workers:
            rehearse(terms, members, suite(suite_name), mapper=pool.map, multiplier=workers)
        seconds[count] = time.monotonic() - start
    return {"one_core_seconds": seconds[1], "two_cores_over_one": seconds[1] / seconds[2]}
