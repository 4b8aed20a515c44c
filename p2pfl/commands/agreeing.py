"""What `invite`, `join`, `sign` and `change` have in common: meeting the other members, comparing the code, signing."""

from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import say
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted

if TYPE_CHECKING:
    from p2pfl.core.charter import Charter
    from p2pfl.node.disk.draft_desk import DraftDesk
    from p2pfl.node.disk.home import Home

DAY = 86_400.0
Wait = Annotated[
    float, typer.Option(min=0, metavar="SECONDS", help="How long to wait for the other members. Default: a day.")
]
Code = Annotated[
    str | None,
    typer.Option(help="The code that another member read to you by telephone. Without it, you are asked to compare."),
]
NOT_SIGNED = "not signed: the code differs, so somebody has another charter or another key; compare the peer ids"


def join_draft(home: "Home", desk: "DraftDesk") -> bool:
    """Add this member to its copy of a draft; return whether it was not there."""
    from p2pfl.node.disk.charter_file import save_charter
    from p2pfl.node.disk.membership import join_charter

    with desk.changing():
        draft = desk.read()
        joined = join_charter(draft, home.member(draft))
        if joined != draft:
            save_charter(desk.path, joined)
    return home.config.name in draft.awaited() or draft.member(home.config.name) is None


def meet(home: "Home", desk: "DraftDesk", awaited: "Callable[[Charter], Sequence[str]]", wait: float) -> "Charter":
    """Pass the draft on until nobody is missing; end the command if that takes longer than `wait` seconds.

    While this member's peer runs, it passes the draft on, and this only waits.
    """
    import trio

    from p2pfl.node.joining.exchange import attend, unwrapped

    until = (datetime.now() + timedelta(seconds=wait)).strftime("%Y-%m-%d %H:%M")

    def tell(line: str) -> None:
        say(f"{line} (until {until}; you can interrupt this and run it again)")

    with unwrapped():
        draft: Charter = trio.run(attend, home, desk, awaited, wait, tell)
    if missing := awaited(draft):
        say(f"still missing: {', '.join(missing)}")
        say("next: run this command again, at a time when they are online too")
        raise typer.Exit(1)
    return draft


def agree(home: "Home", desk: "DraftDesk", code: str | None, wait: float) -> None:
    """Wait until all have joined. Then go on to the signatures, if the draft changes a charter in force.

    Nobody who signs a first charter should do so in passing: it has a command of its own.
    """
    from p2pfl.node.joining.exchange import awaits_joins

    draft = meet(home, desk, awaits_joins, wait)
    if draft.continues is not None:
        compare_and_sign(home, desk, code, wait)
        return
    _say_code(draft)
    say(f"next: p2pfl sign {quoted(home.path)}")


def compare_and_sign(home: "Home", desk: "DraftDesk", code: str | None, wait: float) -> None:
    """Have the member compare the code, sign the draft, and wait for the others' signatures."""
    from p2pfl.crypto.charter.comparison_code import comparison_code, is_code
    from p2pfl.crypto.charter.signatures import member_faults
    from p2pfl.node.disk.port_lock import has_peer
    from p2pfl.node.disk.signing import sign_draft, verify_terms
    from p2pfl.node.joining.exchange import awaits_signatures

    draft = desk.read()
    if home.config.name in member_faults(draft):
        _say_code(draft)
        if code is None:
            code = comparison_code(draft) if _is_confirmed(home) else ""
        if not is_code(code, draft):
            raise InvalidConfig(NOT_SIGNED)
        verify_terms(desk.path, draft)  # takes seconds, in which others must be able to change the draft
        with desk.changing():
            draft = desk.read()
            if not is_code(code, draft):
                raise InvalidConfig(f"not signed: the draft has changed meanwhile; run p2pfl sign {quoted(home.path)}")
            sign_draft(home, desk.path, draft)
        say(f"{home.config.name} has signed")
    draft = meet(home, desk, awaits_signatures, wait)
    say(f"all {len(draft.members)} members have signed: the charter is in force")
    if has_peer(home):
        if desk.path.resolve() == home.charter_path.resolve():
            say("next: nothing to do: the peer runs")
        elif draft.continues is None:
            say(f"next: p2pfl peer --config {quoted(home.path)}, once the running peer has ended")
        else:
            say("next: nothing to do: the running peer changes to it at the end of a round")
    elif home.config.name in draft.names():
        say(f"next: p2pfl doctor {quoted(home.path)}, then p2pfl peer --config {quoted(home.path)}")


def _say_code(draft: "Charter") -> None:
    from p2pfl.crypto.charter.comparison_code import comparison_code

    say(f"all {len(draft.members)} members have joined: {', '.join(draft.names())}")
    say(f"code      {comparison_code(draft)}")
    say("compare it with all other members by telephone, before you sign: it covers all keys and settings")


def _is_confirmed(home: "Home") -> bool:
    """Ask whether all members have the same code. Without an answer, end the command: it can be given later."""
    try:
        return typer.confirm("do all other members have this code")
    except typer.Abort:
        say("")
        say(f"next: p2pfl sign {quoted(home.path)}")
        raise typer.Exit from None
