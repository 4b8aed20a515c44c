"""`P2PFL_VIA` over pipes. `test_ssh.py` has real peers and a real sshd."""

import json
import math
import os
import shlex
import threading
import warnings
from contextlib import closing, nullcontext
from io import FileIO
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.learning.tensors.raw_torch import raw_of, tensor_of
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.mistakes_file import Mistake, last_stop
from p2pfl.node.jobs.training.script.channel import connect
from p2pfl.node.jobs.training.script.messages import (
    Evaluate,
    Evaluated,
    Hello,
    Train,
    TrainAnswer,
    packed,
)
from p2pfl.node.jobs.training.script.steps import metrics_after
from p2pfl.node.jobs.training.script.task import link_of, warn_script
from p2pfl.script import frameworks
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.digests import digests_of
from p2pfl.script.links import opening, peer_link
from p2pfl.script.links.ranks import meeting
from p2pfl.script.links.remote import link, server, wire
from p2pfl.script.links.remote.wire import GREETING, HEARTBEAT, MESSAGE, PIECE, Wire, encode
from p2pfl.script.sharing import statistics
from p2pfl.script.stops import ScriptStopped, fail_at_exit, stop
from p2pfl.script.warning import _Destination
from tests.models.joining import InThread, banks
from tests.script.paying_peer import Paying, make_members
from tests.script.pipes import Pipes, pipe
from tests.script.pooling_peer import Pooling
from tests.script.stand_in import StandIn, run_ranks, verify_success

HELLO = {"tensors": {}, "examples": None, "evaluates": False, "same": {}}


@pytest.fixture
def pipes(monkeypatch):
    pipes = Pipes(None)
    monkeypatch.setenv("P2PFL_VIA", "pipes")
    monkeypatch.setattr(opening, "run_command", pipes.dial)
    monkeypatch.setattr(link, "MAX_PAUSE_SECONDS", 0)
    return pipes


@pytest.fixture
def model():
    model = nn.Linear(1, 1)
    model.bias.data.zero_()
    return model


@pytest.fixture
def peer(pipes, model):
    """A peer behind the pipes, whose three averages are twice the script's model."""
    with StandIn(model, 3, lambda _, trained: trained * 2).as_peer() as peer:
        frameworks.open_link = opening.open_link  # `as_peer` restores it
        pipes.opener = lambda _: nullcontext(peer)
        yield peer


def train(model, during=lambda _: None):
    """Add 1 to the bias in each round, and return the rounds."""
    rounds = []
    with p2pfl.join("no-such-folder", model) as federation:
        for round in federation:
            rounds.append(round)
            model.bias.data += 1
            during(round)
    return rounds


def uploads(peer):
    return [answer["tensors"]["bias"].item() for answer in peer.answers]


@pytest.mark.filterwarnings("ignore:.*has replaced this script's frozen")
@pytest.mark.allow("weights-overwritten", "gradients-not-cleared")
def test_a_peer_and_a_restarted_script_tell_each_other_everything(tmp_path, monkeypatch, pipes):
    def network(outputs):
        return nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2), nn.Linear(2, outputs))

    def rounds(peer):
        vector = peer.initial.take()
        results.append(link_of(peer.federation.task.task).hello.same)
        results.append(peer.trainer.evaluate(peer.trainer.model_after(vector, True)))
        warn_script(peer.federation.task.task, "take care")
        for number in range(3):
            trained = peer.trainer.train(vector, number)
            results.append((trained.loss, trained.steps))

    def script(last):
        model = network(7)  # a personal head of another size
        optimizer = torch.optim.Adam(model[2].parameters())
        options = {"keep": [optimizer], "same": {"classes": [1]}, "evaluate": lambda _: {"accuracy": 0.5}}
        with p2pfl.join("no-such-folder", model, **options) as federation:
            for round in federation:
                assert torch.equal(model[0].weight, start[0].weight)
                seen.append((round, [int(state["step"]) for state in optimizer.state.values()]))
                if round == last:
                    break
                for batch in federation.batches(loader):
                    model(batch).sum().backward()
                    optimizer.step()
                federation.report(0.25)
                pipes.cut()

    start, results, seen, loader = network(1), [], [], [torch.ones(2)]
    folder = banks(tmp_path, start, local_steps=3, algorithm="partial-sharing", options={"personal": ["2"]})[0]
    monkeypatch.setattr(peer_link, "PeerProcess", InThread)
    monkeypatch.setattr(InThread, "thread", None)
    monkeypatch.setattr(InThread, "act", rounds)
    pipes.opener = lambda job: peer_link.open_link(folder, job)
    with pytest.warns(UserWarning, match="take care") as shown:
        script(last=1)
    script(last=2)
    assert sum("take care" in str(each.message) for each in shown) == 1
    assert any("frozen or constant 0.weight, 0.bias" in str(each.message) for each in shown)
    assert seen == [(0, []), (1, [3, 3]), (1, [3, 3]), (2, [6, 6])]
    assert results == [digests_of({"classes": [1]}), {"accuracy": 0.5}, (0.25, 3), (0.25, 3)]


def test_a_script_that_has_reconnected_between_two_requests_gets_the_evaluation(tmp_path, monkeypatch, model):
    def evaluate(peer):
        is_back.wait()
        results.append(metrics_after(2, peer.trainer, peer.trainer.model_after(peer.initial.take(), True)))

    is_back, results, hello = threading.Event(), [], packed(Hello(None, True, {}))
    monkeypatch.setattr(InThread, "thread", None)
    monkeypatch.setattr(InThread, "act", evaluate)
    peer = InThread(banks(tmp_path, model)[0])
    with closing(peer.connect()) as lost:
        lost.send(hello)
    with closing(connect(peer.home().run_path)) as renewed:
        renewed.send(hello)
        renewed.send({"metrics": {"loss": 2.0}})
        is_back.set()
        InThread.thread.join()
        assert renewed.receive()["after_rounds"] == 2
    assert results == [{"loss": 2.0}]


def rank_behind_pipes(rank):
    model = nn.Linear(1, 1)
    model.bias.data.zero_()
    with StandIn(model, 3, lambda _, trained: trained * 2).as_peer() as peer:
        pipes = Pipes(lambda _: nullcontext(peer))
        os.environ["P2PFL_VIA"] = "pipes"
        meeting.open_link, opening.run_command = opening.open_link, pipes.dial
        assert train(model) == [0, 1, 2]
    assert (model.bias.item(), pipes.connections) == (14, 1 if rank == 0 else 0)


@pytest.mark.long
def test_only_rank_0_starts_the_command(tmp_path):
    verify_success(run_ranks(tmp_path, 2, rank_behind_pipes))


def test_step_brings_the_global_model(tmp_path, peer, model):
    federation = p2pfl.join(tmp_path / "missing", model, total_steps=3)
    seen = []
    while not federation.is_finished:
        model.bias.data += 1
        federation.step()
        seen.append(model.bias.item())
    assert (uploads(peer), seen) == ([1, 3, 7], [2, 6, 14])


def test_a_trainers_callbacks_need_no_folder(tmp_path, peer, model):
    rounds = TrainerRounds(tmp_path / "missing", model, [], 3, {})
    while not rounds.is_finished:
        model.bias.data += 1
        rounds.steps.count()
        rounds.next_round(0.5)
    rounds.finish()
    assert (uploads(peer), model.bias.item()) == ([1, 3, 7], 14)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("has_arrived", [False, True])
@pytest.mark.parametrize(
    ("method", "number"),
    [
        *(("exchange", n) for n in (1, 2, 3, 4)),
        ("terms", 1),
        ("connect", 1),
        ("disconnect", 2),
        ("load_last_average", 1),
    ],
)
def test_a_connection_lost_in_any_call_loses_and_repeats_nothing(pipes, peer, model, method, number, has_arrived):
    original = getattr(peer, method)

    def breaking(*arguments):
        if mock.call_count != number:
            return original(*arguments)
        if has_arrived:
            original(*arguments)
        raise ConnectionError

    mock = Mock(side_effect=breaking)
    setattr(peer, method, mock)
    assert train(model) == [0, 1, 2]
    assert (uploads(peer), model.bias.item(), pipes.connections) == ([1, 3, 7], 14, 2)


def test_the_link_returns_while_the_script_still_trains(pipes, peer, model):
    hellos, original = threading.Semaphore(0), peer.exchange

    def exchange(answer, load):
        if isinstance(answer, Hello) and pipes.connections > 1:
            hellos.release()
        return original(answer, load)

    def during(_):
        if pipes.connections == 1:
            pipes.cut()
            hellos.acquire()

    peer.exchange = exchange
    assert train(model, during) == [0, 1, 2]
    assert uploads(peer) == [1, 3, 7]


@pytest.mark.parametrize(("numbers", "bias", "sent"), [([2], 0.0, [1]), ([0], 5.0, [6])])
def test_an_update_is_not_sent_for_another_round_or_average(pipes, peer, model, numbers, bias, sent):
    original = peer.exchange

    def exchange(answer, load):
        if isinstance(answer, TrainAnswer) and pipes.connections == 1:
            peer.numbers, peer.tensors["bias"] = list(numbers), torch.tensor([bias])
            raise ConnectionError
        return original(answer, load)

    peer.exchange = exchange
    assert train(model) == [0, *numbers]
    assert uploads(peer) == sent


def test_reconnecting_has_an_end(monkeypatch, pipes, peer, model):
    monkeypatch.setattr(link, "MAX_RECONNECTS", 2)
    peer.exchange = Mock(side_effect=ConnectionError)
    with pytest.raises(RoundFailed, match="2 attempts to reconnect have failed"):
        train(model)
    assert pipes.connections == 3


def test_a_new_connection_must_lead_to_the_same_job(pipes, peer, model):
    def during(_):
        peer.rounds = 9
        pipes.cut()

    with pytest.raises(InvalidConfig, match="leads to another job"):
        train(model, during)


def test_a_script_cannot_choose_another_job(monkeypatch, tmp_path):
    monkeypatch.setattr(server, "LastingConsortium", lambda _: Mock(job=lambda _: Mock(id="3f2a0000")))
    with pytest.raises(InvalidConfig, match="joins job '77', but p2pfl script-link serves 3f2a0000"):
        server.open_job(tmp_path, "3f", "77")


def test_the_lock_of_a_lost_connection_is_awaited_and_a_second_script_refused(monkeypatch, pipes, peer, model):
    held = peer_link.AnotherScript("another script trains")
    pipes.opener = Mock(side_effect=[held, nullcontext(peer), nullcontext(peer), held, held])
    assert train(model) == [0, 1, 2]
    monkeypatch.setattr(server, "LOCK_SECONDS", 0)
    with pytest.raises(InvalidConfig, match="another script trains"):
        train(model)


def test_warnings_and_errors_reach_the_script(peer, model):
    peer.load_last_average = lambda _: warnings.warn("in 1 of 3 rounds", stacklevel=1) or {}
    with pytest.warns(UserWarning, match="in 1 of 3 rounds") as shown:
        train(model)
    assert shown[0].filename == __file__
    peer.connect = Mock(side_effect=RoundFailed("the job has failed; ask why"))
    with pytest.raises(RoundFailed, match=r"^the job has failed; ask why$"):
        train(model)


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        (TrainAnswer(1.0, {"bias": raw_of(torch.ones(2))}), r"'bias' of shape \[2\] instead of \[1\]"),
        (TrainAnswer(1.0, {"other": raw_of(torch.ones(1))}), "'other', which the model lacks"),
        (TrainAnswer("low"), "does not fit"),
        (TrainAnswer(1.0, steps=0), "does not fit"),
        (Evaluated({}), "does not fit"),
    ],
)
def test_a_wrong_answer_does_not_reach_the_peer(pipes, peer, answer, told):
    with closing(link.RemoteLink(pipes.dial, None)) as remote:
        remote.connect()
        remote.exchange(Hello(**HELLO), Mock())
        with pytest.raises(InvalidConfig, match=told):
            remote.exchange(answer, Mock())
    assert not peer.answers


def test_a_tensor_that_was_just_evaluated_does_not_cross_the_link_again(pipes, peer):
    def model(bias):
        return {"weight": raw_of(torch.ones(1, 1)), "bias": raw_of(torch.tensor([bias]))}

    peer.exchange = Mock(side_effect=[Evaluate(model(2.0)), Train(0, model(3.0)), Train(1, model(3.0))])
    with closing(link.RemoteLink(pipes.dial, None)) as remote:
        remote.connect()
        answers = (Hello(**HELLO), Evaluated({}), TrainAnswer(1.0))
        evaluated, first, second = (remote.exchange(answer, Mock()).tensors for answer in answers)
    assert first["weight"] is evaluated["weight"] is not second["weight"]
    assert first["bias"].numbers() == second["bias"].numbers() == 3


def test_a_wrong_tensor_does_not_reach_the_script(peer, model):
    peer.average = lambda *_: torch.tensor(1.0)  # torch would broadcast it
    with pytest.raises(InvalidConfig, match=r"of shape \[\] instead of"):
        train(model)


@pytest.mark.usefixtures("peer")
@pytest.mark.parametrize(("calls", "told"), [(["terms"], "first call"), (["open", "close"], "unknown call")])
def test_only_the_methods_of_a_link_are_served(pipes, calls, told):
    with pipes.dial() as near:
        for call in calls:
            near.send({"call": call})
            reply = near.receive()
    assert told in reply["error"]


def test_a_server_sends_heartbeats_and_ends_without_any_while_it_waits_for_the_peer(monkeypatch):
    monkeypatch.setattr(wire, "HEARTBEAT_SECONDS", 0.01)
    monkeypatch.setattr(wire, "SILENCE_SECONDS", 0.05)
    monkeypatch.setattr(server, "_LAST_REPLY_SECONDS", 0)
    (up_in, up_out), (down_in, down_out) = pipe(), pipe()
    peer_is_up = threading.Event()
    with up_out, down_in:
        up_out.write(GREETING + b"".join(encode({"call": "open"})))
        server.serve(Wire(up_in, down_out), lambda _: peer_is_up.wait())
        assert (down_in.readline(), down_in.read(1)) == (GREETING, HEARTBEAT)
        peer_is_up.set()


def wire_with(content):
    incoming, feed = pipe()
    with closing(Wire(incoming, FileIO(os.devnull, "w"))) as end, feed:
        end.shapes = dict.fromkeys("abc")
        feed.write(GREETING + HEARTBEAT + content)
    end.ended.wait()
    return end


def announcing(tensors, **sizes):
    header = json.dumps({"values": {}, "tensors": tensors, "kept": 0} | sizes).encode()
    return MESSAGE + len(header).to_bytes(4, "big") + header


def test_unusual_values_cross_exactly():
    tensors = {"a": torch.ones(2, 3, dtype=torch.bfloat16), "b": torch.tensor(7), "c": torch.ones(0, 2)}
    raw = {name: raw_of(tensor) for name, tensor in tensors.items()}
    message = wire_with(b"".join(encode({"loss": math.inf, "tensors": raw, "kept": [b"x", b"", b"y"]}))).receive()
    torch.testing.assert_close({name: tensor_of(raw) for name, raw in message["tensors"].items()}, tensors)
    assert (message["loss"], message["kept"]) == (math.inf, b"xy")


FRAME = b"".join(encode({"tensors": {"a": RawTensor.of(np.zeros(8))}}))
BAD_FRAMES = {
    "header of over": MESSAGE + b"\xff" * 4,
    "message of over": announcing({"a": ["int8", [1 << 40]]}),
    "over 137 GB": announcing({}, kept=1 << 40),
    "a message of over 137": announcing({}, following=1 << 40),
    "unknown dtype": announcing({"a": ["object", [1]]}),
    "damaged": announcing({"a": ["int8", [-1]]}),
    "another program's output": FRAME[:-40] + b"mail\n" + FRAME[-40:],
    "printed 'You have mail'": b"You have mail\n",
}


@pytest.mark.parametrize("told", BAD_FRAMES)
def test_a_bad_frame_is_refused(told):
    with pytest.raises(InvalidConfig, match=told):
        wire_with(BAD_FRAMES[told]).receive()


def frames_with_following(parts):
    incoming, outgoing = pipe()
    silent, unused = pipe()
    with incoming, unused:
        with closing(Wire(silent, outgoing)) as end:
            end.send({"following": parts})
        return incoming.readall().removeprefix(GREETING)


@pytest.mark.parametrize("parts", [[b"abcdefghi", b"", b"j"], [b"a", b"bcd", b"efgh"]])
def test_a_state_follows_its_message_in_pieces(monkeypatch, parts):
    monkeypatch.setattr(wire, "PIECE_BYTES", 4)
    following = wire_with(frames_with_following(parts)).receive()["following"]
    assert (bytes(following[0]), b"".join(following)) == (b"abcd", b"".join(parts))


@pytest.mark.parametrize(
    ("last_piece", "error", "told"),
    [
        (b"", ConnectionError, "closed"),
        (PIECE + bytes(34), InvalidConfig, "damaged"),
        (FRAME, InvalidConfig, "out of turn"),
    ],
    ids=["lost", "damaged", "replaced"],
)
def test_a_bad_piece_never_reaches_the_peer(monkeypatch, last_piece, error, told):
    monkeypatch.setattr(wire, "PIECE_BYTES", 4)
    good, bad = wire_with(frames_with_following([b"abcdef"])[:-35] + last_piece).receive()["following"]
    assert bytes(good) == b"abcd"
    with pytest.raises(error, match=told):
        memoryview(bad)


def test_half_a_message_is_a_lost_connection():
    with pytest.raises(ConnectionError):
        wire_with(FRAME[:-40]).receive()


def test_messages_do_not_pile_up():
    end = wire_with(FRAME * 2)
    end.receive()
    with pytest.raises(InvalidConfig, match="out of turn"):
        end.receive()


def printing(text):
    return shlex.join(["printf", "%s", text])


@pytest.mark.parametrize(
    ("command", "told"),
    [
        (printing("\nWelcome to dmz\n"), "printed 'Welcome to dmz'; stop the login banner or the shell's startup"),
        (printing("\x1b[0m" + GREETING.decode()), r"printed '\\x1b\[0m'; stop"),
        (printing(GREETING.decode().replace("\n", "\r\n")), "through a terminal"),
        (printing("p2pfl script-link 99 of p2pfl 9\n"), "has p2pfl script-link 99 of p2pfl 9, and this one"),
        ("echo $HOME;", r"printed '\$HOME;'"),
        ("false", "did not reach p2pfl script-link"),
        ("/no/such/ssh", "cannot start its command: .*No such file"),
        ("echo 'open", "cannot start its command: No closing quotation"),
    ],
)
def test_a_command_that_does_not_fit_gets_its_cause_named(monkeypatch, model, command, told):
    monkeypatch.setenv("P2PFL_VIA", command)
    with pytest.raises(InvalidConfig, match=f"^P2PFL_VIA: .*{told}"):
        train(model)


@pytest.mark.parametrize(("code", "attempts"), [(255, 3), (127, 1)])
def test_a_first_connection_is_tried_again_only_if_ssh_itself_fails(monkeypatch, model, tmp_path, code, attempts):
    monkeypatch.setattr(link, "MAX_FIRST_ATTEMPTS", 2)
    monkeypatch.setattr(link, "MAX_PAUSE_SECONDS", 0)
    monkeypatch.setenv("P2PFL_VIA", shlex.join(["sh", "-c", f'echo >> "$0"; exit {code}', str(tmp_path / "tried")]))
    with pytest.raises(InvalidConfig, match="did not reach"):
        train(model)
    assert (tmp_path / "tried").read_text() == "\n" * attempts


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_stop_before_join_reaches_the_job_s_record(pipes, tmp_path, monkeypatch, is_remote):
    folder = make_members(tmp_path)[0]
    pipes.opener = lambda job: peer_link.open_link(folder, job)
    monkeypatch.setattr(statistics, "_listings", {})
    monkeypatch.setattr("p2pfl.script.warning._destination", _Destination())
    if not is_remote:
        monkeypatch.setattr(statistics, "open_link", peer_link.open_link)
    statistics.listing_for(folder, None, "p2pfl.union")
    with pytest.raises(ScriptStopped):
        stop(Mistake("input-unlisted", "the list lacks a label", "", "p2pfl.union"))
    assert last_stop(open_home(folder).run_path).kind == "input-unlisted"


def test_a_failure_after_the_link_is_closed_reaches_the_job_s_record(pipes, tmp_path):
    folder = make_members(tmp_path)[0]
    pipes.opener = lambda job: peer_link.open_link(folder, job)
    with opening.open_link(tmp_path, None) as remote:
        remote.terms()
    with pytest.warns(p2pfl.ScriptWarning):
        fail_at_exit(Mistake("saves-local", "it is local", ""))
    assert last_stop(open_home(folder).run_path).kind == "saves-local"


def test_statistics_and_metrics_pass_the_link(pipes, model):
    with Pooling(model, others=[{"loss": 5.0, "examples": 1}]).as_peer() as peer:
        frameworks.open_link = statistics.open_link = opening.open_link  # `as_peer` restores them
        pipes.opener = lambda _: nullcontext(peer)
        assert p2pfl.secure_sum({"count": 2}) == {"count": 6}
        with p2pfl.join(model=model, evaluate=lambda _: {"loss": 1, "examples": 3}) as federation:
            assert not list(federation)
    assert federation.metrics == {"loss": 2}
    assert pipes.connections == 2


@pytest.mark.filterwarnings("ignore:.*budget for examples is spent")
def test_private_steps_stay_paid_through_a_lost_connection(pipes, tmp_path, monkeypatch):
    peer = Paying(make_members(tmp_path)[2], monkeypatch)
    pipes.opener = lambda job: peer_link.open_link(peer.folder, job)
    original = peer_link.PeerLink.exchange

    def lose_the_first_update(self, answer, load):
        if isinstance(answer, TrainAnswer) and pipes.connections == 1:
            raise ConnectionError
        return original(self, answer, load)

    monkeypatch.setattr(peer_link.PeerLink, "exchange", lose_the_first_update)
    peer.script(persons=range(40), evaluate=lambda _: {"loss": math.nan})
    assert peer.computed == [2, 2, 6, 6], "the repeated request is paid, and gets the first answer"


@pytest.mark.filterwarnings("ignore")
def test_mistakes_reach_the_peers_machine_until_the_link_closes(peer, model, monkeypatch):
    recorded = []
    monkeypatch.setattr(server, "record", recorded.append)
    with p2pfl.join("no-such-folder", model) as federation:
        for round in federation:
            if round == 1:
                break
    assert [each.kind for each in recorded][-1] == "left-early"


def test_a_cut_inside_an_epoch_loses_no_batch(peer, pipes, model):
    with p2pfl.join("no-such-folder", model, total_steps=1) as federation:
        for _ in federation:
            for batch in federation.epoch(range(1, 7)):
                model.bias.data += batch
                if batch == 3 and pipes.connections == 1:
                    pipes.cut()
    assert (uploads(peer), model.bias.item(), pipes.connections) == ([3, 13, 37], 74, 2)


def test_the_states_of_a_remote_trainers_callbacks_outlast_it(peer, model):
    stored = [b""]
    peer.store_callbacks, peer.stored_callbacks = stored.append, lambda: stored[-1]
    first, restarted = nn.Linear(1, 1), nn.Linear(1, 1)
    for callback in (first, restarted):
        rounds = TrainerRounds("no-such-folder", model, [], 3, {})
        rounds.restore({"callback": callback}, [], [])
        rounds.close(None)
    assert restarted.weight == first.weight
