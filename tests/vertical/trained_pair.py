"""A bank and a shop with a trained model, whose look-ups go through memory in place of peers."""

import shutil
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import numpy as np
import trio
import trio.testing

from p2pfl.node.consortium.job_objects import own_job
from p2pfl.vertical.job.rehearse import rehearse_files
from tests.living import Living, make_consortium
from tests.vertical.members import write_csv

PEOPLE = 300


class Pipe:
    """One end of a stream in memory."""

    def __init__(self, stream, peer):
        self.stream, self.peer = stream, peer

    async def write(self, data):
        with suppress(trio.BrokenResourceError):
            await self.stream.send_all(data)

    async def read_into(self, view):
        at = 0
        while at < len(view) and (data := await self.stream.receive_some(len(view) - at)):
            view[at : at + len(data)], at = data, at + len(data)
        return at == len(view)


class Pair:
    """`bank` and `shop` are each member's job, `columns` the shop's table in training, and `rows` the bank's."""

    def __init__(self, folder, partner_options=(), **further_terms):
        rng = np.random.default_rng(3)
        risk, ages = rng.normal(size=PEOPLE), rng.integers(20, 70, PEOPLE).tolist()
        ids = [f"C{each:04}" for each in range(PEOPLE)]
        fails = np.where(2 * risk + rng.logistic(size=PEOPLE) > 0.5, "yes", "no")
        self.rows = [{"id": each, "age": age} for each, age in zip(ids, ages, strict=True)]
        self.columns = {
            "id": np.array(ids),
            "owed": (300 * np.exp(0.5 * risk)).round(2),
            "plan": rng.choice(["basic", "plus"], PEOPLE),
        }
        self.table = write_csv(folder / "shop.csv", self.columns)
        files = [write_csv(folder / "bank.csv", {"id": ids, "age": ages, "default": fails}), self.table]
        self.members = Living(make_consortium(folder, ("bank", "shop")))
        for path in files:
            self.members.add_dataset(path.stem, "people", path)

        terms = {"action": "train", "target": "default", **further_terms}
        handle = self.members["bank"].propose({"kind": "vertical", **terms}, dataset="people", options={"id": "id"})
        self.kind = handle.implementation
        file, home = self.members["bank"].file, self.members["shop"].file.home
        self.linkless = own_job(file, file.find(handle.id))
        self.bank = replace(self.linkless, ask=self.ask)
        self.shop = replace(self.bank, home=home, dataset=home.dataset("people"), folder=home.path / "jobs" / handle.id)
        self._parts = folder / "parts"
        rehearse_files(files, terms, {"id": "id"}, {"id": "id"}, partner_options=partner_options, output=self._parts)
        self.reset()

    def reset(self):
        """Go back to the end of the training."""
        self.deliver()
        self.streams = 0
        for job in (self.bank, self.shop):
            shutil.copytree(self._parts / job.member, job.folder, dirs_exist_ok=True)
            shutil.rmtree(job.folder / "scored", ignore_errors=True)
            for name in ("accepted.json", "lookups.json"):
                (job.folder / name).unlink(missing_ok=True)

    def deliver(self, **changes):
        """Write the shop's table anew."""
        write_csv(self.table, self.columns | changes)

    def result(self, **changes):
        return self.kind.result(replace(self.bank, **changes))

    @asynccontextmanager
    async def ask(self, _):
        self.streams += 1
        near, far = trio.testing.memory_stream_pair()
        holder = next(each.peer_id for each in self.bank.charter.members if each.name == "bank")

        async def serve():
            async with far:
                await self.kind.answerer(self.shop, None)(Pipe(far, holder))

        trio.lowlevel.spawn_system_task(serve)
        yield Pipe(near, "shop")
