"""Which kind of tag a proposal gets, and a match by transfers between real peers."""

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.web.approval import vertical_fields
from tests.living import Living, make_consortium
from tests.node.consortium.offline import Offline
from tests.vertical.members import write_csv


@pytest.fixture
def members(tmp_path):
    members = Offline(make_consortium(tmp_path, ("bank", "shop")))
    for name in ("bank", "shop"):
        members.add_dataset(name, "people", write_csv(tmp_path / f"{name}.csv", {"id": range(1, 20_001)}))
    return members


def proposed(bank, action="match", tell=lambda _: None, **keys):
    values = {"kind": "vertical", "action": action, **keys}
    return bank.propose(values, dataset="people", options={"id": "id"}, tell=tell)


def tags_of(job):
    return job.terms().charter.terms()["vertical"].get("tags", "left out")


def test_also_many_ids_are_matched_on_the_curve(members):
    assert tags_of(proposed(members["bank"])) == "left out"
    assert tags_of(proposed(members["bank"], tags="curve")) == "left out"


def test_transfers_need_the_consent_of_each_partner(members):
    job = proposed(members["bank"], tags="transfers")
    members.carry()
    at_shop = members["shop"].job(job.id)
    with pytest.raises(InvalidConfig, match="add --consent transfers"):
        at_shop.approve("people", id="id")
    assert "shop" not in at_shop.approved
    assert list(vertical_fields(at_shop.terms(), is_holder=False)[-1].choices) == ["transfers"]
    assert "shop" in at_shop.approve("people", id="id", consent="transfers").approved


@pytest.mark.long
@pytest.mark.timeout(900)
def test_three_peers_match_untidy_ids_of_unequal_tables_although_one_is_killed(tmp_path):
    cells = {
        "bank": [*(f"C{n:07}" for n in range(25_000)), "", "NULL", "C0000007", "C0000007 "],
        "shop": [f" c{n:07}" for n in range(150_000, 0, -1)],
        "telco": [*(f"Ｃ{n:07}" for n in range(0, 30_000, 7)), "", ""],  # noqa: RUF001
    }
    with Living(make_consortium(tmp_path, tuple(cells))) as living:
        for name, column in cells.items():
            living.add_dataset(name, "people", write_csv(tmp_path / f"{name}.csv", {"id": column}))
        living.start()
        job = proposed(living["bank"], tags="transfers")
        assert tags_of(job) == "transfers"
        for partner in ("shop", "telco"):
            living.approve(job, partner, dataset="people", id="id", consent="transfers")
        at_shop = JobFolder(living.folders["shop"] / "jobs" / job.id)
        is_matching = lambda: at_shop.step and at_shop.step.text in ("hiding the ids", "matching")  # noqa: E731
        living.until(lambda: is_matching() or at_shop.result, "the shop matches")
        living.kill("shop")
        living.start("shop")
        living.finish(job)
        for name, letter in (("bank", "C"), ("shop", "c"), ("telco", "Ｃ")):  # noqa: RUF001
            common = living.job(name, job).result().common_file.read_text(encoding="utf-8").split()
            assert common == ["id", *(f"{letter}{n:07}" for n in range(7, 25_000, 7))]
