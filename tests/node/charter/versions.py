"""Drafts, signs and installs further versions of a charter."""

import shutil

from p2pfl.core.config import PeerConfig
from p2pfl.crypto.charter.signing import sign_charter
from p2pfl.node.charter.change import draft_change
from p2pfl.node.charter.membership import join_charter
from p2pfl.node.disk.charter_file import save_charter
from p2pfl.node.disk.home import change_settings, create_home, open_home
from p2pfl.node.switch import switch_to_next_charter
from tests.node.homes import keep_change


def new_home(folder, name):
    address = ("/ip4/127.0.0.1/tcp/4001",)  # never opened
    return create_home(folder / name, PeerConfig(name=name, charter="../charter.toml", announce=address))[0]


def signed_by(draft, homes):
    for home in homes:
        draft = join_charter(draft, home.member(draft))
    for home in homes:
        draft = sign_charter(draft, home.config.name, home.identity())
    return draft


def changed(homes, *new, rounds=5):
    """Return the members under the next version, before they have asked each other."""
    draft = signed_by(draft_change(homes[0], rounds, invite=[home.config.name for home in new]), [*homes, *new])
    paths = [keep_change(home, draft).path for home in homes]
    for home in new:
        shutil.copytree(paths[0].parent, home.charter_path.parent, dirs_exist_ok=True)
        home.run_path.mkdir()
    return [*map(switch_to_next_charter, homes), *new]


def put_in_force(folders, charter, version, names):
    """Give these members a further version of the charter that has only them."""
    homes = {name: open_home(folders[name]) for name in names}
    charter = charter.model_copy(update={"version": version, "signatures": {}, "salts": {}})
    charter = charter.model_copy(update={"members": tuple(home.member(charter) for home in homes.values())})
    for name, home in homes.items():
        charter = sign_charter(charter, name, home.identity(), None)
    for home in homes.values():
        save_charter(home.path / f"charter-{version}.toml", charter)
        change_settings(home, {"charter": f"charter-{version}.toml"})
