"""`p2pfl fetch`: a member that missed the end of a training gets the model from the others, who offer it."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import MemberFolder, say
from p2pfl.commands.membership.own_charter import under_present_charter, verify_key
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted, quoted

if TYPE_CHECKING:
    from p2pfl.core.charter import Charter
    from p2pfl.crypto.identity import Identity
    from p2pfl.node.disk.home import Home

fetching_app = typer.Typer()


@fetching_app.command(epilog="Next: p2pfl evaluate, p2pfl predict and p2pfl export, with this member's folder.")
def fetch(
    folder: MemberFolder = Path(),
    offer: Annotated[bool, typer.Option("--offer", help="Stay online, so that others can fetch the model.")] = False,
    wait: Annotated[float, typer.Option(min=0, metavar="SECONDS", help="How long to try, or to stay.")] = 600.0,
) -> None:
    """Fetch the global model of a training job whose end this member has missed.

    More members than may collude must name the same model, and they must be online: with p2pfl serve, or with
    p2pfl fetch --offer.
    """
    from p2pfl.node.charter.draft_exchange import unwrapped
    from p2pfl.node.charter.membership import own_membership
    from p2pfl.node.disk.charter_file import load_charter
    from p2pfl.node.disk.home import open_home
    from p2pfl.node.disk.store import privately
    from p2pfl.node.monitoring.status import is_finished

    home = under_present_charter(open_home(folder))
    verify_key(home)
    charter = load_charter(home.charter_path)
    identity = home.identity()
    name = own_membership(home, charter, identity).name
    if offer and not is_finished(home, charter):
        raise InvalidConfig(
            f"{name} has not finished this training job, so it has no result; leave out --offer to get it"
        )
    with privately(), unwrapped():
        if offer:
            _offer_model(home, charter, identity, name, wait)
        elif is_finished(home, charter):
            say(f"{name} has the result already; p2pfl fetch --offer lets others fetch it")
        else:
            _fetch_model(home, charter, identity, wait)


def _offer_model(home: "Home", charter: "Charter", identity: "Identity", name: str, wait: float) -> None:
    import trio

    from p2pfl.node.disk.port_lock import has_peer, peers_turn
    from p2pfl.node.jobs.training.fetch import offer_result
    from p2pfl.node.switch import save_last_average

    save_last_average(home)
    if has_peer(home):
        say("nothing to do: the running peer offers the model")
        return
    with peers_turn(home, say):
        say(f"{name} offers its model for {wait:g} s; Ctrl-C ends that")
        trio.run(offer_result, home, charter, identity, wait, say)


def _fetch_model(home: "Home", charter: "Charter", identity: "Identity", wait: float) -> None:
    import trio

    from p2pfl.node.disk.port_lock import RUNNING
    from p2pfl.node.disk.store import exclusive
    from p2pfl.node.jobs.training.fetch import take_result
    from p2pfl.node.monitoring.advice import result_step

    with exclusive(home.run_path, RUNNING):
        say("asking the other members; they answer while they run p2pfl serve or p2pfl fetch --offer")
        result, names = trio.run(take_result, home, charter, identity, wait)
    has_model = bool(result.sha256)
    if not has_model:
        say(f"too few members name the same result: {', '.join(names) or 'nobody has answered with one'}")
        raise typer.Exit(1)
    say(f"{home.run_path}: the model of {', '.join(names)}, after {counted(result.rounds, 'round')}")
    from p2pfl.node.jobs.training.best_average import check_fetched  # loads torch

    if warning := check_fetched(home):
        say(f"warning: {warning}")
    say(f"next: {result_step(charter, quoted(home.path))}")
