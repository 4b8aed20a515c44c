"""`p2pfl propose --topology`, with the name of a graph or a file."""

import networkx as nx
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.charter.chosen_topology import MAX_FILE_BYTES, topology_terms

PATH = (("bank-a", "bank-c"), ("bank-b", "bank-c"))
SETTLING = {"settle_rounds": 500}


def propose(banks, **keys):
    return banks["bank-a"].propose(target="default", epsilon="none", averaging=SETTLING, **keys)


def test_a_job_gets_a_graph_and_one_like_it_another(banks, p2pfl, tmp_path):
    file = tmp_path / "links.csv"
    file.write_bytes("From;To\r\nbank-c;bank-a\r\nbank-b;bank-c\r\n".encode("utf-8-sig"))
    p2pfl(
        "propose",
        banks.folders["bank-a"],
        "--target",
        "default",
        "--topology",
        file,
        "--set",
        "averaging.settle_rounds=500",
    )
    (job,) = banks["bank-a"].jobs()
    assert job.terms().charter.averaging.edges == PATH
    for topology in ("ring", "groups"):
        averaging = banks["bank-a"].propose(like=job, topology=topology, averaging=SETTLING).terms().charter.averaging
        assert (averaging.topology, averaging.edges) == (topology, ())


def test_members_take_the_places_of_numbered_nodes(banks, tmp_path):
    (tmp_path / "links").write_text("8 10\n9 10\n")
    told = []
    edges = propose(banks, topology=tmp_path / "links", tell=told.append).terms().charter.averaging.edges
    assert sorted(tuple(sorted(edge)) for edge in edges) == list(PATH)
    assert any("bank-c - bank-a" in line for line in told)
    star = propose(banks, topology="star").terms().charter.averaging
    assert star.edges == (("bank-a", "bank-b"), ("bank-a", "bank-c"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "no such file.*ring"),
        ("0 1\n1 2\n2 3", "4 nodes, and there are 3 members"),
        ("bank-a bank-b\nbank-b bank-x", "bank-x is not a member"),
        ("#" * (MAX_FILE_BYTES + 1), "MiB"),
    ],
    ids=["missing", "too many", "stranger", "huge"],
)
def test_a_graph_that_does_not_fit_is_refused(banks, tmp_path, text, message):
    if text is not None:
        (tmp_path / "links").write_text(text)
    with pytest.raises(InvalidConfig, match=message):
        propose(banks, topology=tmp_path / "links")


def test_graphml_is_known_by_its_content_and_weights_get_a_warning(tmp_path, caplog):
    nx.write_graphml(nx.Graph([(*edge, {"weight": weight}) for weight, edge in enumerate(PATH)]), tmp_path / "g.xml")
    assert topology_terms("g.xml", tmp_path)["edges"] == list(PATH)
    assert "weights are not used" in caplog.text
