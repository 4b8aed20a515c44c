"""The script's side of `p2pfl.secure_sum`, and what its peer refuses."""

import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from decimal import Decimal
from unittest import mock

import numpy as np
import pandas as pd
import pytest
import torch
import torch.distributed as dist
from torch import nn

import p2pfl
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.terms.shared import SharedMetric, SharedTerms
from p2pfl.node.disk.shared_values import OWN_STATISTICS, write_values
from p2pfl.node.jobs.training.script import link as script_link
from p2pfl.node.jobs.training.script.channel import connect, listen
from p2pfl.node.jobs.training.script.messages import Evaluate, Evaluated, Hello, Sum, Totals, packed, unpacked
from p2pfl.node.jobs.training.script.values import checked_statistics, describe_statistics
from p2pfl.script.links.peer_link import PeerLink
from p2pfl.script.links.ranks.link import RanksLink
from p2pfl.script.links.ranks.meeting import connected_ranks
from p2pfl.script.mistakes.zero_statistics import CONSENT_FILE, check_zeros
from tests.script.pooling_peer import Pooling


@pytest.fixture
def peer():
    with Pooling(nn.Linear(1, 1)).as_peer() as peer:
        yield peer


def summed(**values):
    return p2pfl.secure_sum(values, folder="bank")


@pytest.mark.parametrize(
    ("value", "total"),
    [
        (2**53 + 1, 3 * 2**53 + 3),
        (True, 3),
        (Decimal("0.5"), 1.5),
        (2.0**-200, 3 * 2.0**-200),
        ([[1, 2.0**200]], [[3, 3 * 2.0**200]]),
        (np.uint8(200), 600),
        (np.array([[1, 2], [3, 4]], ">i2").T, [[3, 9], [6, 12]]),
        (np.array([1, 0.5], object), [3, 1.5]),
        (torch.tensor([60000.0], dtype=torch.half), [180000.0]),
        (torch.tensor([True, False]), [3, 0]),
        (torch.eye(1).to_sparse(), [[3.0]]),
        ([torch.ones((), dtype=torch.bfloat16, requires_grad=True)], [3.0]),
    ],
)
def test_a_value_is_summed_in_64_bits(peer, value, total):
    np.testing.assert_array_equal(np.asarray(summed(x=value)["x"]), np.array(total), strict=True)


@pytest.mark.parametrize("file", [CONSENT_FILE, OWN_STATISTICS])
def test_zeros_are_refused_until_the_member_consents_or_has_sent_its_values(tmp_path, file):
    empty = {"count": np.array(0), "sum": np.zeros(2)}
    listed = describe_statistics(empty)
    charter = mock.Mock(
        parameters=None, is_private_script=False, shared=SharedTerms(statistics=listed), shared_statistics=listed
    )
    link = PeerLink(mock.Mock(home=lambda: mock.Mock(run_path=tmp_path)))
    link.terms = lambda: mock.Mock(charter=charter)
    link._ask_for_totals = Totals
    with pytest.raises(InvalidConfig, match=f"all values are zero.*touch .*{CONSENT_FILE}"):
        link.secure_sum(empty)
    with pytest.warns(UserWarning, match="all values are zero"):
        check_zeros(charter, empty, run=None)
    assert link.secure_sum(empty | {"count": np.array(1)})["count"] == 1
    write_values(tmp_path / file, empty, {})
    assert link.secure_sum(empty)["count"] == 0
    (tmp_path / file).unlink()
    charter.shared = SharedTerms(statistics=listed, totals="0" * 64)  # A site that only tests has no training rows.
    assert link.secure_sum(empty)["count"] == 0


def test_one_tensor_makes_all_totals_tensors(peer):
    total = summed(count=2, sum=torch.ones(2))
    assert [each.dtype for each in total.values()] == [torch.int64, torch.float64]


def test_labeled_values_in_a_list_keep_their_labels(peer):
    counts = pd.Series(list("bba")).value_counts()
    total = summed(counts=[1, (counts,)])
    assert peer.summed[0] == {"counts/0": 1, "counts/1/0/a": 1, "counts/1/0/b": 2}
    pd.testing.assert_series_equal(total["counts"][1][0], 3 * counts)


def test_labeled_values_are_added_by_label(peer):
    counts = pd.Series([2.0, 2.0, 1.0]).value_counts()
    table = pd.DataFrame({"b": [1, 2], "a": [0.5, 1]}, index=["y", "x"])
    total = summed(counts=counts, table=table, words=Counter("bba"))
    assert [peer.summed[0][name] for name in ("counts/1", "counts/2", "table/b/x")] == [1, 2, 2]
    pd.testing.assert_series_equal(total["counts"], 3 * counts)
    pd.testing.assert_frame_equal(total["table"], 3 * table)
    assert total["words"] == {"b": 6, "a": 3}


@pytest.mark.parametrize(
    ("value", "fault"),
    [
        (math.nan, "not finite"),
        (np.ma.masked_equal([1, 2], 2), "not finite"),
        (torch.full((2,), 6e4, dtype=torch.half).sum(), "not finite"),
        (1e74, "too large"),
        ([1, -(10**30)], "too large"),
        (np.array([2**64 - 1], np.uint64), "too large"),
        (np.array([-(2**63)]), "too large"),
        (1e-70, "loses digits"),
        ("12", "no number"),
        (None, "no number"),
        (1j, "no number"),
        ([[1], [1, 2]], "no number"),
        ([], "at least one number"),
        (np.broadcast_to(1, (10**6, 10**6)), "may have 2,000,000"),
        (pd.Series(range(201)), "to_numpy"),
        (pd.Series([1, 2], ["a", "a"]), "rename"),
        ({"a\nb": 1}, "printable"),
    ],
)
def test_a_bad_value_is_named_and_can_be_corrected(peer, value, fault):
    with pytest.raises(InvalidConfig, match=f"'age.*{fault}"):
        summed(count=1, age=value)
    assert not peer.summed
    assert summed(count=1, age=2) == {"count": 3, "age": 6}


def test_a_script_sums_once(peer):
    summed(x=[1])["x"][0] = 0
    assert summed(x=[1])["x"] == [3]
    with pytest.raises(InvalidConfig, match="sums once"):
        summed(x=[2])
    assert len(peer.summed) == 1


def test_a_sum_inside_join_is_refused(peer):
    with p2pfl.join("bank", nn.Linear(1, 1)), pytest.raises(InvalidConfig, match="call it before"):
        summed(x=1)


def test_unconnected_ranks_send_nothing(peer, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("LOCAL_RANK", "0")
    with pytest.raises(InvalidConfig, match="init_process_group"):
        summed(x=1)


def test_ranks_pass_equal_values_which_count_once(peer):
    store = dist.HashStore()

    def total_at(rank):
        with connected_ranks(store, rank, 2) as group:
            link = RanksLink(group, None if rank else peer)
            with pytest.raises(InvalidConfig, match=r"'x' differs.*all_reduce"):
                link.secure_sum({"x": np.array(rank)})
            return link.secure_sum({"x": np.array(5)})

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(total_at, range(2))) == [{"x": 15}] * 2
    assert len(peer.summed) == 1


@pytest.mark.parametrize("is_listed", [True, False])
def test_a_mean_in_a_buffer_is_not_replaced_silently(is_listed):
    def train():
        with p2pfl.join("bank", model) as federation:
            for _ in federation:
                model.bias.data += 1

    model = nn.Linear(1, 1)
    model.register_buffer("mean", torch.ones(1))
    with Pooling(model, 1, shares=False).as_peer() as peer:
        peer.constants = ["mean"] if is_listed else []
        model.mean[0] = summed(x=0.334)["x"]
        with pytest.raises(InvalidConfig, match="buffer mean differs"):
            train()
        model.mean[0] = 1 + 1e-6
        train()


def test_whole_numbers_take_the_type_that_the_job_lists():
    listed = describe_statistics({"count": np.array(1), "sum": np.array(1.0)})
    assert describe_statistics(checked_statistics(listed, {"count": np.array(2.0), "sum": np.array(2)})) == listed
    with pytest.raises(InvalidConfig, match="'count' is float64"):
        checked_statistics(listed, {"count": np.array(2.5), "sum": np.array(2)})


def test_the_peer_takes_only_what_the_job_lists_and_waits_for_the_next_script(tmp_path, monkeypatch):
    listener = listen(tmp_path)
    monkeypatch.setattr(script_link, "listen", lambda _: listener)
    good = {"x": np.ones(2)}
    refused = {
        "does not list 'y'": Sum(good | {"y": np.ones(1)}),
        "shares 'x'": Sum({}),
        "'x' is float64 of shape [3]": Sum({"x": np.ones(3)}),
        "'x' is not finite": Sum({"x": np.full(2, np.inf)}),
        "call p2pfl.secure_sum": Hello(None, True, {}),
        "south is missing": Sum(good),
    }
    scripts = []
    for message in (*refused.values(), Sum(good), Hello(None, True, {}, has_summed=True)):
        scripts.append(connect(tmp_path))
        scripts[-1].send(packed(message))
    shared = SharedTerms(statistics=describe_statistics(good), metrics={"loss": SharedMetric()})
    summer = mock.Mock(side_effect=[RoundFailed("south is missing"), Totals({"x": np.full(2, 3.0)})])
    link = script_link.ScriptLink(tmp_path, None, shared, summer)
    for text, script in zip(refused, scripts, strict=False):
        assert text in script.receive()["refusal"]
    assert unpacked(Totals, scripts[-2].receive()).values["x"].tolist() == [3, 3]
    with closing(scripts[-1]) as script:
        script.send(packed(Evaluated({}, shared.metrics, {"loss": np.ones(9), "examples": np.array(9)})))
        assert link.ask(Evaluate(shares=True), Evaluated) is None
        script.receive()
        assert "'loss' is float64 of shape [9]" in script.receive()["refusal"]
