"""Which model a member gives out, and takes, at a change of the charter and after the end of a training."""

import shutil
from contextlib import suppress

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from p2pfl.commands.membership.agreeing import join_draft
from p2pfl.commands.membership.inviting import _invitation
from p2pfl.core.errors import InvalidConfig, StreamReset, TransportError
from p2pfl.core.machine import StopRequested
from p2pfl.crypto.charter.guest_keys import guest_key
from p2pfl.learning.vector import assign, save_model
from p2pfl.node.charter.averages import Averages, neighbors
from p2pfl.node.charter.change import draft_change
from p2pfl.node.charter.draft_store import DraftStore
from p2pfl.node.charter.protocol import PROTOCOL, NoSuchFile, fetch_file, fetch_result, fetch_start
from p2pfl.node.charter.signing import sign_draft
from p2pfl.node.disk.charter_file import load_charter, save_charter
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.key_files import create_identity
from p2pfl.node.disk.run_files import (
    AVERAGE_FILE,
    CARRIED_FILE,
    FINISHED_FILE,
    MODEL_FILE,
    OFFERED_FILE,
    PROOF_FILE,
    START_FILE,
)
from p2pfl.node.disk.start_file import Start, start_in
from p2pfl.node.disk.store import link
from p2pfl.node.jobs.training import fetch as result
from p2pfl.node.jobs.training import start_model
from p2pfl.node.jobs.training.best_average import OwnBest
from p2pfl.node.jobs.training.last_average import save_average
from p2pfl.node.network import file_transfer
from p2pfl.node.switch import switch_to_next_charter
from p2pfl.report.trained_model import load_trained
from tests.commands.running import run
from tests.node.charter.versions import changed, new_home, signed_by
from tests.node.charter.wires import in_memory
from tests.node.homes import keep_change, propose
from tests.node.jobs.checkpoints import PERSONAL, keep_checkpoint
from tests.node.jobs.peers import Peers, found, found_banks

SHARED, OWN = "0.weight", "2.weight"


@pytest.fixture(scope="module")
def _stopped(tmp_path_factory):
    """Four peers with personal layers. m0 stops after two rounds, the others with an unsent update after three."""
    folder = tmp_path_factory.mktemp("stopped")
    homes = found(folder, 4, "digits", {"training": {"rounds": 9, "local_steps": 2, **PERSONAL}})
    pump = Peers(homes)

    def leave(place):
        peer, node = pump.prepared[place], pump.nodes[place]
        keep_checkpoint(peer, node.checkpoints[-1])
        save_average(peer, node.machine.last_average)
        last = node.checkpoints[-1]
        assign(
            peer.trainer.model, peer.trainer.model_after(last.base + (0 if last.update is None else last.update), False)
        )
        save_model(
            peer.home.run_path / MODEL_FILE, peer.trainer.model, {"charter": peer.started.charter, "rounds": "3"}
        )

    pump.start()
    pump.run(until=lambda: all(pump.round_of(place) == 2 for place in range(4)))
    leave(0)
    pump.kill(0)
    pump.run(until=lambda: all(pump.round_of(place) == 3 for place in (1, 2, 3)))
    leave(3)
    pump.kill(3)
    pump.run(until=lambda: all(pump.nodes[place].machine.contribution is not None for place in (1, 2)))
    for place in (1, 2):
        pump.feed(place, StopRequested())
    pump.run()
    leave(1)
    leave(2)
    return folder


@pytest.fixture
def homes(_stopped, tmp_path, monkeypatch):
    shutil.copytree(_stopped, tmp_path, dirs_exist_ok=True)
    monkeypatch.setattr(start_model, "RETRY", 0.01)
    monkeypatch.setattr(start_model, "LINGER", 0.0)
    return [open_home(tmp_path / f"m{number}") for number in range(4)]


def hand_over(monkeypatch, home, others, *, waits=True):
    """Let a member find its start while `others` answer; return what it was told."""
    charter, told = load_charter(home.charter_path), []
    if not waits:
        charter = charter.model_copy(update={"deadlines": charter.deadlines.model_copy(update={"start": 0.0})})

    async def main(network):
        monkeypatch.setattr(start_model, "transport_under", network.transport_under)
        await network.watch(*others)
        veterans = [other.config.name for other in others]
        await start_model._Handover(home, charter, home.identity(), veterans, (), told.append).agree()

    in_memory(main)
    return told


def tensor(home, file, name=SHARED):
    return load_file(home.run_path / file)[name]


def forge(home):
    path = home.run_path / OFFERED_FILE
    save_file({name: 0 * each for name, each in load_file(path).items()}, path, {"rounds": "999999"})


@pytest.mark.parametrize("release", ["this", "first"])
def test_only_the_shared_part_of_the_last_average_leaves_a_member(homes, tmp_path, release):
    average, initial = tensor(homes[3], AVERAGE_FILE), load_file(tmp_path / "initial.safetensors")
    assert not np.array_equal(tensor(homes[1], MODEL_FILE), average), "it has an unsent update"
    if release == "first":
        (homes[1].run_path / AVERAGE_FILE).unlink()
    run("charter", "next", tmp_path / "next", "--config", homes[1].path)
    asker, asked, *_ = changed(homes)

    async def main(network):
        await network.watch(asked)
        stream = await network.wire(asker.identity().peer_id).open_stream(asked.identity().peer_id, PROTOCOL)
        await fetch_file(stream, START_FILE, tmp_path / "got", (await fetch_start(stream)).sha256)
        for name in (MODEL_FILE, CARRIED_FILE, AVERAGE_FILE, f"../run/{MODEL_FILE}", "../identity.pem"):
            with pytest.raises(NoSuchFile):
                await fetch_file(stream, name, tmp_path / "more", None)

    in_memory(main)
    for path in (tmp_path / "got", tmp_path / "next/initial.safetensors"):
        assert np.array_equal(load_file(path)[SHARED], average)
        assert np.array_equal(load_file(path)[OWN], initial[OWN])


@pytest.mark.parametrize(("answering", "by"), [((1, 2), "votes"), ((1, 3), "proof")])
def test_a_later_average_needs_votes_or_a_proof_and_each_keeps_its_layers(homes, monkeypatch, answering, by):
    average, own = tensor(homes[1], AVERAGE_FILE), tensor(homes[0], MODEL_FILE, OWN)
    for home in homes if by == "votes" else homes[3:]:
        (home.run_path / PROOF_FILE).unlink()
    homes = changed(homes)
    forge(homes[3])
    told = hand_over(monkeypatch, homes[0], [homes[place] for place in answering])
    assert np.array_equal(tensor(homes[0], START_FILE), average)
    assert np.array_equal(tensor(homes[0], START_FILE, OWN), own)
    assert any("m3 names a later average without a valid proof" in line for line in told) == (by == "proof")


def test_one_members_claim_never_decides(homes, tmp_path, monkeypatch):
    before = tensor(homes[0], AVERAGE_FILE)
    (homes[3].run_path / PROOF_FILE).write_bytes(b"no proof")
    *homes, new = changed(homes, new_home(tmp_path / "new", "m4"))
    forge(homes[3])
    hand_over(monkeypatch, homes[0], [homes[3]])
    assert np.array_equal(tensor(homes[0], START_FILE), before)
    # The initial model would spoil the others' first sum.
    with pytest.RaisesGroup(pytest.RaisesExc(TransportError, match="only m3")):
        hand_over(monkeypatch, new, [homes[3]], waits=False)
    assert not (new.run_path / START_FILE).exists()
    hand_over(monkeypatch, new, homes[1:])
    assert start_in(new.run_path / START_FILE) == start_in(homes[1].run_path / OFFERED_FILE)


def test_a_new_member_takes_the_median_where_no_two_averages_are_equal(homes, tmp_path, monkeypatch):
    *homes, new = changed(homes, new_home(tmp_path / "new", "m4"))
    forge(homes[3])
    monkeypatch.setattr(start_model, "PATIENCE", 0.0)
    hand_over(monkeypatch, new, [homes[0], homes[1], homes[3]])
    honest, start = [tensor(home, OFFERED_FILE) for home in homes[:2]], tensor(new, START_FILE)
    assert ((np.min(honest, 0) <= start) & (start <= np.max(honest, 0))).all()


def test_one_claim_holds_up_nobody_where_the_others_have_no_model(homes, monkeypatch):
    for home in homes[:3]:
        shutil.rmtree(home.run_path)
    homes = changed(homes)
    assert "begins with the initial model" in hand_over(monkeypatch, homes[0], homes[1:], waits=False)[-1]


def test_a_killed_member_with_a_new_key_changes_to_the_next_version(homes):
    draft, lost = draft_change(homes[1], 5, invite=["m0"]), homes[0]
    (lost.run_path / AVERAGE_FILE).unlink()
    lost.identity_path.unlink()
    create_identity(lost.identity_path)
    store = keep_change(lost, signed_by(draft, [*homes[1:], lost]))
    sign_draft(lost, store.path, store.read())
    assert switch_to_next_charter(lost).charter_path == store.path


def test_a_broken_transfer_resumes(homes, tmp_path, monkeypatch):
    asker, asked, *_ = changed(homes)
    monkeypatch.setattr(file_transfer, "PIECE_BYTES", 100)
    read_piece, pieces = file_transfer._read_piece, []

    async def break_once(stream, size, seconds):
        pieces.append(size)
        if len(pieces) == 2:
            raise StreamReset("cut")
        return await read_piece(stream, size, seconds)

    async def main(network):
        await network.watch(asked)
        for _ in range(2):
            stream = await network.wire(asker.identity().peer_id).open_stream(asked.identity().peer_id, PROTOCOL)
            with suppress(TransportError):
                await fetch_file(stream, START_FILE, tmp_path / "got", (await fetch_start(stream)).sha256)

    monkeypatch.setattr(file_transfer, "_read_piece", break_once)
    in_memory(main)
    assert sum(pieces[2:]) == (tmp_path / "got").stat().st_size - 100
    assert not list(tmp_path.glob(".*.part"))


def test_a_guest_gets_no_trained_model(homes, tmp_path):
    inviter = changed(homes)[1]
    link(homes[1].run_path / AVERAGE_FILE, inviter.run_path / AVERAGE_FILE)
    (inviter.run_path / FINISHED_FILE).write_text(load_charter(inviter.charter_path).hash().hex())
    store = propose(inviter, 5, invite=["m4"])
    join_draft(inviter, store)
    guest = guest_key(_invitation(inviter, store).secret, 0).peer_id

    async def main(network):
        await network.watch(inviter)
        await network.look(1)
        stream = await network.wire(guest).open_stream(inviter.identity().peer_id, PROTOCOL)
        assert await fetch_start(stream) == await fetch_result(stream) == Start()
        await fetch_file(stream, "initial.safetensors", tmp_path / "got", store.read().model.sha256)
        for name in (START_FILE, OFFERED_FILE, AVERAGE_FILE, PROOF_FILE):
            with pytest.raises(NoSuchFile):
                await fetch_file(stream, name, tmp_path / "more", None)

    in_memory(main)


def test_a_trained_initial_model_goes_only_to_keys_that_this_member_has_signed(homes, tmp_path):
    run("charter", "next", tmp_path / "next", "--config", homes[1].path)
    store, new = DraftStore(tmp_path / "next/charter.toml", "m1"), new_home(tmp_path / "new", "m4")
    for home in (*homes, new):
        join_draft(home, store)
    assert store.file_for("initial.safetensors", new.identity().peer_id) is None
    draft = sign_draft(homes[1], store.path, store.read())
    assert store.file_for("initial.safetensors", new.identity().peer_id) is not None
    assert store.file_for("initial.safetensors", guest_key(bytes(16), 0).peer_id) is None
    save_charter(store.path, draft.model_copy(update={"model": draft.model.model_copy(update={"file": "invitation"})}))
    assert store.files() == store.lacking() == {}


def test_on_a_graph_only_neighbors_get_a_members_average(tmp_path):
    homes = found(tmp_path, 5, "quadratics", {"averaging": {"topology": "ring"}})
    (homes[0].run_path / OFFERED_FILE).write_bytes(b"")
    averages = Averages(homes[0], load_charter(homes[0].charter_path))
    assert sum(averages.file_for(START_FILE, home.identity().peer_id) is not None for home in homes[1:]) == 2


def test_on_a_graph_a_new_member_begins_if_too_few_of_its_neighbors_have_a_model(tmp_path, monkeypatch):
    homes = found(tmp_path, 4, "quadratics", {"averaging": {"topology": "ring"}})
    *homes, new = changed(homes, new_home(tmp_path / "new", "m4"))
    charter = load_charter(new.charter_path)
    neighbor = next(home for home in homes if home.identity().peer_id in neighbors(charter, "m4"))
    neighbor.run_path.mkdir(exist_ok=True)
    save_file(load_file(tmp_path / charter.model.file), neighbor.run_path / OFFERED_FILE, {"rounds": "3"})
    monkeypatch.setattr(start_model, "LINGER", 0.0)
    assert "begins with the initial model" in hand_over(monkeypatch, new, homes, waits=False)[-1]


def test_a_change_of_the_graph_gives_nobody_all_averages(tmp_path):
    homes, new = found(tmp_path, 5, "quadratics", {"averaging": {"topology": "ring"}}), new_home(tmp_path / "new", "m5")
    present = load_charter(homes[0].charter_path)
    groups = {"averaging": present.averaging.model_dump() | {"topology": "groups"}}
    draft = signed_by(draft_change(homes[0], 5, invite=["m5"], terms=groups), [*homes, new])
    served = []
    for home in homes:
        (home.run_path / FINISHED_FILE).write_text(present.hash().hex())
        shutil.copy(tmp_path / present.model.file, home.run_path / AVERAGE_FILE)
        (home.run_path / PROOF_FILE).write_bytes(b"a star's average")
        keep_change(home, draft)
        served.append(Averages(switch_to_next_charter(home), draft))
    for asker, count in ((homes[0], 2), (new, 3)):
        assert sum(each.file_for(START_FILE, asker.identity().peer_id) is not None for each in served) == count
        assert not any(each.file_for(PROOF_FILE, asker.identity().peer_id) for each in served)


def test_a_late_member_fetches_the_result_that_enough_members_name(homes, monkeypatch):
    late, charter = homes[0], load_charter(homes[0].charter_path)
    shutil.rmtree(late.run_path)
    for home in homes[1:]:
        (home.run_path / FINISHED_FILE).write_text(charter.hash().hex())

    def fetch(*others):
        async def main(network):
            monkeypatch.setattr(result, "transport_under", network.transport_under)
            await network.watch(*others)
            return await result.take_result(late, charter, late.identity(), 0.0)

        return in_memory(main)

    assert fetch(homes[1]) == (Start(), ["m1"])
    with pytest.raises(InvalidConfig, match=r"has no trained model.*ask another member"):
        load_trained(late.path, None)
    assert fetch(*homes[1:3])[1] == ["m1", "m2"]
    assert np.array_equal(load_trained(late.path, None).model.state_dict()[SHARED], tensor(homes[1], AVERAGE_FILE))


def test_a_version_without_rounds_keeps_the_trained_model(tmp_path, monkeypatch):
    monkeypatch.setattr(start_model, "LINGER", 0.0)
    homes = found_banks(tmp_path, 3, {"training": {"rounds": 3, "local_steps": 2}})
    before = Peers(homes).finish()
    for place, peer in enumerate(before.prepared):
        save_average(peer, before.nodes[place].machine.last_average)
        (peer.home.run_path / FINISHED_FILE).write_text(peer.started.charter)
    homes = changed(homes, rounds=0)
    for home in homes:
        hand_over(monkeypatch, home, [other for other in homes if other is not home])
    after = Peers(homes).finish()
    assert all(np.allclose(after.model(place), before.model(0), rtol=1e-6, atol=1e-5) for place in range(3))
    peer, model = after.prepared[0], after.model(0)
    assert OwnBest(peer).check(model, peer.trainer.evaluate(model), is_done=True) == ()
