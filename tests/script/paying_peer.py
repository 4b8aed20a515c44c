"""A member in a job with DP-SGD. Its peer is real up to the protocol, which a loop without other members replaces."""

import threading
from concurrent.futures import Future
from contextlib import ExitStack

import torch
import trio
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import p2pfl
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.charter.noise_terms import with_script_noise
from p2pfl.node.disk.home import open_home
from p2pfl.node.jobs.training import run
from p2pfl.node.jobs.training.script.channel import connect
from p2pfl.node.jobs.training.script.task import link_of
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.script.links import peer_link
from tests.living import BANKS, make_consortium

ROUNDS = 3
STEPS = 2


def new_model():
    torch.manual_seed(0)  # as most scripts do
    model = nn.Linear(8, 2)
    model.register_buffer("seen", torch.tensor(0))
    return model


def rows(count=40):
    inputs = torch.randn(count, 8, generator=torch.Generator().manual_seed(1))
    return TensorDataset(inputs, (inputs[:, 0] > 0).long())


def make_members(path, model=None, **training):
    """Return three members' folders. The last one's dataset names persons."""
    p2pfl.save_model(model or new_model(), path / "start.safetensors")
    averaging = {"weights": "samples", "samples_max": 1000, "weight_classes": None}
    training = {"rounds": ROUNDS, "local_steps": STEPS} | training
    terms = with_script_noise({"training": training, "averaging": averaging}, 3)
    charter = draft_charter(path / "draft", "banks", "script", terms, start=path / "start.safetensors")
    folders = make_consortium(path, BANKS[:3], charter, {BANKS[2]: {"data": {"epsilon": 5, "person": "patient"}}})
    for folder in folders.values():
        (folder / charter.model.file).write_bytes((path / "draft" / charter.model.file).read_bytes())
    return list(folders.values())


class Paying:
    """Stands in for `PeerProcess`. Each start of the peer makes so many `rounds`.

    Attributes:
        sent: what the protocol has got for each round.
        computed: for each step of a script, how many steps the upload log had then.
    """

    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.rounds = ROUNDS
        self.sent = []
        self._links = []
        self.computed = []
        self._thread = None
        monkeypatch.setattr(peer_link, "PeerProcess", lambda _: self)
        monkeypatch.setattr(peer_link.PeerLink, "load_last_average", lambda *_: {})
        monkeypatch.setattr(run, "drive", self._drive)

    def script(self, each_round=lambda *_: None, dataset=None, loss=cross_entropy, persons=None, **options):
        """Train, and call `each_round(federation, private)` after each round's steps."""
        model = new_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)
        with p2pfl.join(self.folder, model, keep=[optimizer], **options) as federation:
            private = federation.private(rows() if dataset is None else dataset, loss, persons=persons)
            for _round in federation:
                for _ in private:
                    self.computed.append(self.paid)
                    optimizer.step()
                each_round(federation, private)
        return federation

    @property
    def paid(self):
        return self.run.checkpoints.steps

    def home(self):
        return open_home(self.folder)

    def connect(self):
        if self._thread is None:
            self._end = Future()
            self._thread = threading.Thread(target=self._serve, daemon=True)
            self._thread.start()
        while not self._end.done():
            if channel := connect(self.home().run_path):
                return channel
            self._thread.join(0.005)
        self._thread.join()  # It still uses `link`, which the next start replaces.
        self._thread = None
        return self._end.result()

    def close(self):
        pass

    def _serve(self):
        peer = Peer.prepare(self.home())
        self.link = link_of(peer.federation.task.task)
        try:
            with ExitStack() as files:
                self.run = run._Run.begin(peer, files, lambda _: None)
                trio.run(self.run._take_part, set)
            self._end.set_result(None)
        except Exception as error:  # noqa: BLE001 - the script's thread raises it
            self._end.set_exception(error)
        self.link._listener.close()
        self.link._hang_up()
        self._links.append(self.link)  # A collected link removes the socket's file.

    async def _drive(self, _peer, _machine, worker, *_, **__):
        vector = self.run.untrained
        for round in range(self.rounds):
            trained, _ = worker.train(round, vector, 60, True)
            self.sent.append(trained)
            vector = trained.vector


class PayingOnce(Paying):
    """Stays finished after its rounds, as a real peer does. A trainer's callback connects once more at its end."""

    _has_finished = False

    def connect(self):
        channel = None if self._has_finished else super().connect()
        self._has_finished = channel is None
        return channel
