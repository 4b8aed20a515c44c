"""`p2pfl.join(same=...)`, and what a script sees of the charter's noise and verdict."""

from functools import partial

import numpy as np
import pytest
import torch
from trio.testing import wait_all_tasks_blocked

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.jobs.training.script.same_values import SameValues
from p2pfl.node.jobs.training.script.task import warn_script
from p2pfl.script.digests import digests_of
from tests.living import make_consortium
from tests.models.joining import BANKS, banks, rounds_that_add
from tests.node.charter.wires import in_memory

RIGHT = {"columns": ["age"], "classes": ["cat", "dog"]}
SWAPPED = {"columns": ["age"], "classes": ["dog", "cat"]}


@pytest.mark.parametrize(
    ("one", "other", "are_equal"),
    [
        (["a", "b"], np.array(["a", "b"]), True),
        (range(2), torch.tensor([0.0, 1.0]), True),
        ({"a": 0, "b": 1}, {"b": 1, "a": np.int64(0)}, True),
        ({"a", "b"}, frozenset("ba"), True),
        (["a", "b"], ["b", "a"], False),
        ({"a": 0, "b": 1}, {"a": 1, "b": 0}, False),
        (["a,b"], ["a", "b"], False),
        ([1], ["1"], False),
        ([[1], 2], [1, [2]], False),
    ],
)
def test_values_are_compared_by_their_content(one, other, are_equal):
    assert (digests_of({"key": one}) == digests_of({"key": other})) == are_equal


@pytest.mark.parametrize("same", [["classes"], {1: 2}, {"key": [object()]}, dict.fromkeys(map(str, range(65)))])
def test_what_cannot_be_compared_is_refused(same):
    with pytest.raises(InvalidConfig, match=r"^p2pfl.join: same"):
        digests_of(same)


@pytest.fixture(scope="module")
def charter(tmp_path_factory):
    return load_charter(banks(tmp_path_factory.mktemp("same"), {"weight": np.zeros(1)})[0] / "charter.toml")


def outcomes(charter, *given, come_in_turn=False, corrected=None):
    """Let each member that gives something begin a round. Return its warnings, and its error.

    Afterwards, the last member begins again with `corrected`.
    """

    async def run(network):
        ids = [PeerId(member.peer_id) for member in charter.members]
        waiting, members, lines = [], {}, {}

        def end_if_outvoted(place):
            if fault := members[place].fault():
                lines[place].append(f"ended: p2pfl.join: {fault.partition(';')[0]}")
                members[place].give({})

        async def begin_rounds():
            while waiting:
                place = waiting.pop(0)
                await members[place].ask_all()
                end_if_outvoted(place)
                lines[place] += members[place].warnings()
                await wait_all_tasks_blocked()

        for place, same in enumerate(given):
            wire = network.wire(ids[place], ids)
            wire.identity = ids[place]
            if same:
                lines[place] = []
                members[place] = SameValues(charter, wire, set(ids) - {ids[place]})
                members[place].give(digests_of(same))
                members[place].serve(partial(end_if_outvoted, place))
                waiting.append(place)
            if come_in_turn:
                await begin_rounds()
        await begin_rounds()
        if corrected:
            members[place].give(digests_of(corrected))
            await members[place].ask_all()
            return [each.fault() or each.warnings() for each in members.values()]
        return list(lines.values())

    return in_memory(run)


def test_a_corrected_value_settles_the_difference(charter):
    assert outcomes(charter, RIGHT, RIGHT, SWAPPED, corrected=RIGHT) == [[], [], []]


def test_ended_scripts_do_not_outvote_the_first_that_returns(charter):
    *_, last = outcomes(charter, SWAPPED, {"classes": []}, RIGHT, corrected={"classes": RIGHT["classes"]})
    assert last == ["same['classes'] was not compared with bank-0, bank-1: not given there, or away"]


def test_equal_values_cause_no_word(charter):
    assert outcomes(charter, RIGHT, RIGHT, RIGHT) == [[], [], []]


def test_the_member_that_differs_ends_and_the_others_name_it(charter):
    warned = ["same['classes'] differs at bank-2, whose script ends until it is corrected"]
    ended = ["ended: p2pfl.join: same['classes'] differs from that of bank-0, bank-1"]
    assert outcomes(charter, RIGHT, RIGHT, SWAPPED) == [warned, warned, ended]


def test_without_a_majority_all_end(charter):
    for lines in outcomes(charter, RIGHT, {"classes": []}, SWAPPED):
        assert lines[0].startswith("ended: p2pfl.join: same['classes'] differs from that of")


def test_of_two_members_that_differ_both_end(charter):
    pair = charter.model_copy(update={"members": charter.members[:2]})
    assert [lines[0][:5] for lines in outcomes(pair, RIGHT, SWAPPED)] == ["ended"] * 2


def test_one_member_cannot_end_another_that_has_come_before_the_third(charter):
    _, second, _ = outcomes(charter, SWAPPED, RIGHT, RIGHT, come_in_turn=True)
    assert "same['classes'] differs at bank-0; one of you is wrong, so compare the values now" in second
    assert not any(line.startswith("ended") for line in second)


def test_a_member_that_has_trained_already_ends_as_soon_as_it_is_outvoted(charter):
    first, _, _ = outcomes(charter, SWAPPED, RIGHT, RIGHT, come_in_turn=True)
    assert first[-1] == "ended: p2pfl.join: same['classes'] differs from that of bank-1, bank-2"


def test_who_gives_nothing_is_named(charter):
    first, _ = outcomes(charter, RIGHT, {"classes": RIGHT["classes"]}, None)
    assert first == [
        "same['columns'] was not compared with bank-1, bank-2: not given there, or away",
        "same['classes'] was not compared with bank-2: not given there, or away",
    ]


def test_the_next_script_of_a_peer_that_has_trained_must_give_the_same(tmp_path, act):
    act(rounds_that_add(1, []))
    model = {"weight": np.zeros(1)}
    folder = banks(tmp_path, model)[0]

    def first_round(same, trains=False):
        with p2pfl.join(folder, model, same=same) as federation:
            numbers = iter(federation)
            first = next(numbers)
            if trains:
                model["weight"] += 1
                next(numbers)
            return first

    assert first_round(SWAPPED) == 0
    assert first_round(RIGHT, trains=True) == 0
    with pytest.raises(InvalidConfig, match=r"same\['classes'\] is not as when this training began"):
        first_round(SWAPPED)
    assert first_round(RIGHT) == 1


def test_the_script_shows_a_warning_of_its_peer_once(tmp_path, act):
    def rounds(peer):
        warn_script(peer.federation.task.task, "they differ")
        rounds_that_add(1, [])(peer)

    act(rounds)
    model = {"weight": np.zeros(1)}
    with p2pfl.join(banks(tmp_path, model)[0], model, same=RIGHT) as federation:
        numbers = iter(federation)
        with pytest.warns(UserWarning, match="^p2pfl.join: they differ$"):
            next(numbers)
        model["weight"] += 1
        assert next(numbers) == 1


def draft(path, terms):
    p2pfl.save_model(torch.nn.Linear(2, 1), path / "start.safetensors")
    return draft_charter(path / "draft", "banks", "script", terms, start=path / "start.safetensors")


def test_a_script_sees_the_noise_that_its_peer_adds(tmp_path):
    terms = {"training": {"rounds": 3, "clip_norm": 1.0}, "privacy": {"noise": 5.0, "epsilon": 3.0}}
    charter = draft(tmp_path, terms)
    folder = make_consortium(tmp_path, BANKS, charter)[BANKS[0]]
    (folder / charter.model.file).write_bytes((tmp_path / "draft" / charter.model.file).read_bytes())
    with p2pfl.join(folder, torch.nn.Linear(2, 1)) as federation:
        assert (federation.noise.noise, federation.noise.epsilon) == (5, 3)
        assert federation.verdict == "bounded by noise"
        assert "epsilon 3" in federation.verdict_reason


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_a_script_with_opacus_is_not_bounded_by_noise(tmp_path):
    opacus = pytest.importorskip("opacus")
    model = opacus.GradSampleModule(torch.nn.Linear(2, 1))
    with p2pfl.join(banks(tmp_path, torch.nn.Linear(2, 1))[0], model) as federation:
        assert (federation.noise, federation.verdict) == (None, "can show single people")
