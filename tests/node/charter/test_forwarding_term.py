"""Forwarding is a default of new charters, is kept for every guest, and changes only by agreement."""

from types import SimpleNamespace

import pytest

from p2pfl import Consortium
from p2pfl.commands.text.change import describe_change
from p2pfl.commands.text.charter import describe_charter
from p2pfl.core.charter import ConsortiumCharter
from p2pfl.core.config import PeerConfig
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.invitation import Invitation
from p2pfl.node.charter.draft_server import DraftServer
from p2pfl.node.charter.draft_store import DraftStore
from p2pfl.node.charter.membership import join_charter
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.charter.protocol import NOTHING
from p2pfl.node.disk.charter_file import render_charter, save_charter
from p2pfl.node.disk.config_text import render_config
from p2pfl.node.monitoring.paths import FORWARDER_CAN
from tests.living import make_consortium
from tests.node.charter.versions import new_home


def test_what_is_not_in_use_is_not_written():
    declined = ConsortiumCharter(name="c", forwarding=False)
    assert declined.hash() == ConsortiumCharter(name="c").hash() != ConsortiumCharter(name="c", forwarding=True).hash()
    assert "forwarding" not in render_charter(declined) + render_config(PeerConfig(name="a"))
    assert "forwarding = false" in render_config(PeerConfig(name="a", forwarding=False))


@pytest.mark.parametrize("task", ["quadratics", "quadratics@1"])
def test_a_new_draft_has_it_and_says_so(tmp_path, task):
    draft = draft_charter(tmp_path, "c", task, {})
    assert draft.forwarding
    assert FORWARDER_CAN in "".join(describe_charter(draft))


@pytest.fixture
def founding(tmp_path):
    """The copies of ant, who invites, and of bee. Both have joined, and cat is awaited."""
    homes = [new_home(tmp_path, name) for name in ("ant", "bee")]
    draft = ConsortiumCharter(name="c", forwarding=True, invited=("ant", "bee", "cat"))
    for home in homes:
        draft = join_charter(draft, home.member(draft))
    ant, bee = (DraftStore(home.path / "charter.toml", home.config.name) for home in homes)
    for store in (ant, bee):
        save_charter(store.path, draft)
        store.keep(Invitation("c", draft.roster()[0], homes[0].config.announce, "aes", bytes(32), bytes(16)))
    return SimpleNamespace(draft=draft, ant=ant, bee=bee, keys=draft.roster())


def test_no_guest_takes_it_from_the_draft(founding):
    assert "forwarding = true" in DraftServer(founding.ant)._text_for("guest", NOTHING)
    assert founding.ant.read() == founding.draft


def test_a_copy_without_it_is_refused_also_from_the_inviter(founding):
    without = founding.draft.model_copy(update={"forwarding": None})
    for store, sender in ((founding.ant, founding.keys[1]), (founding.bee, founding.keys[0])):
        with pytest.raises(InvalidConfig, match="different settings: forwarding"):
            store.take(without, sender)
        assert store.read() == founding.draft


def test_a_change_turns_it_on(tmp_path):
    bank = Consortium(make_consortium(tmp_path, charter=ConsortiumCharter(name="c"))["bank-a"])
    bank.file.create()
    change = bank.propose_change("forwarding=true")
    assert f"WEAKER    {FORWARDER_CAN}" in describe_change(bank.file.charter, change)
    assert "lose that connection" in "".join(describe_change(change.charter, bank.file.charter))
