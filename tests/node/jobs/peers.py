"""Real members' folders, trainers and machines, joined by the queues of a pump."""

from p2pfl.core.config import PeerConfig
from p2pfl.core.trace import Note
from p2pfl.crypto.charter.signing import sign_charter
from p2pfl.demo.credit_tables import write_credits
from p2pfl.learning.credit import TABLE
from p2pfl.node.charter.membership import join_charter
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.disk.charter_file import CHARTER_FILE, save_charter
from p2pfl.node.disk.home import create_home
from p2pfl.node.disk.store import make_folder
from p2pfl.node.jobs.training.best_average import OwnBest
from p2pfl.node.jobs.training.global_models import holds_global
from p2pfl.node.jobs.training.run import LocalTraining
from p2pfl.node.jobs.training.setup import Peer
from tests.pump import Pump


def found(folder, members, task, terms=None, table=None, data=None):
    """Return the folders of the members m0, m1, ... of a new charter in force; by default with parts of the digits."""
    draft, homes = draft_charter(folder, "meadow", task, terms or {}, table=table), []
    for number in range(members):
        address = (f"/ip4/127.0.0.1/tcp/{4001 + number}",)  # never opened
        own = {"peers": members, "index": number} if data is None else data[number]
        settings = {"charter": f"../{CHARTER_FILE}", "listen": address, "announce": address, "data": own}
        homes.append(create_home(folder / f"m{number}", PeerConfig(name=f"m{number}", seed=number + 1, **settings))[0])
        draft = join_charter(draft, homes[-1].member(draft))
    for home in homes:
        draft = sign_charter(draft, home.config.name, home.identity())
        make_folder(home.run_path)
    save_charter(folder / CHARTER_FILE, draft)
    return homes


def found_banks(folder, members, terms=None, alpha=1.0):
    """The same with the default task for the table of made-up credits."""
    banks = write_credits(folder, members, alpha, 0).banks
    return found(folder, members, "tabular", terms, TABLE, [{"path": str(path)} for path in banks])


class Peers(Pump):
    """The peers of some folders. `lie` changes what a member contributes in a round."""

    def __init__(self, homes, lie=lambda place, round, vector: None, *, judges=False):
        self.prepared, self.lie, self.trained = [Peer.prepare(home) for home in homes], lie, {}
        self.global_after = [set() for _ in homes]
        self.workers = [
            LocalTraining(
                peer.trainer, 1 if judges else 10**6, best=OwnBest(peer) if judges else None, global_after=rounds
            )
            for peer, rounds in zip(self.prepared, self.global_after, strict=True)
        ]
        super().__init__(self.prepared[0].federation.charter, tuple(range(len(homes))))

    def build(self, place, known):
        return self.prepared[place].machine(self.prepared[place].initial.take(), known)

    def round_of(self, place):
        return getattr(self.nodes[place].machine, "round", 0)  # The machine of an unmasked graph does not tell.

    def step(self, place, round, vector):
        node = self.nodes[place]
        if holds_global(
            self.prepared[place].plan, round, vector, node.machine.last_average, mixed=node.asked[-1].mixed
        ):
            self.global_after[place].add(round)
        self.trained[place], events = self.workers[place].train(round, vector, float("inf"), node.asked[-1].mixed)
        node.events += events
        self.lie(place, round, self.trained[place].vector)

    def train(self, name, node, trained):
        super().train(name, node, self.trained[name])

    def model(self, place):
        return self.prepared[place].trainer.model_after(self.nodes[place].model, False)

    def notes(self, place):
        return [each.text for each in self.nodes[place].events if isinstance(each, Note)]

    def finish(self):
        self.start()
        self.run()
        return self
