"""Tells a trace in words, for `p2pfl replay`.

Each line of a trace is a JSON object. A real peer's has an `event`. `replay.py` lists those of a simulated run; there,
each input, effect and message is an object whose key `is` names its class.
"""

import json
from collections.abc import Iterable, Iterator
from typing import Any

from p2pfl.core.errors import InvalidConfig


def tell(
    lines: Iterable[str], peer: str | None = None, round: int | None = None, *, everything: bool = False
) -> Iterator[str]:
    """Yield a trace in words, with a line for each input and each effect.

    Args:
        lines: the lines of the trace.
        peer: the name of a peer, to show only its inputs and effects.
        round: a round, to show only what names it.
        everything: whether to show timers, computations and signs of life as well.

    Raises:
        InvalidConfig: a line is not that of a trace.
    """
    for number, line in enumerate(lines, 1):
        try:
            entry = json.loads(line)
            words = list(_tell_entry(entry, peer, round, everything))
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise InvalidConfig(f"line {number} does not belong to a trace: {line[:60]!r}") from error
        yield from words


def _tell_entry(entry: dict[str, Any], peer: str | None, round: int | None, everything: bool) -> Iterator[str]:
    if "case" in entry:  # the first line of a simulated run
        yield f"seed {entry['seed']}, mix {entry['mix']}: {entry['peers']} peers, groups of {entry['group']}"
    elif "event" in entry:
        yield from _tell_event(entry, round)
    elif "fault" in entry:
        what = _as_call(entry["fault"].pop("fault"), entry["fault"])
        yield f"{entry['t']:10.3f}  {'FAULT' if entry['begins'] else 'healed'} {what}"
    elif "lost" in entry:
        yield from _tell_lost_message(entry, peer, round, everything)
    elif peer in (None, entry["peer"]):
        yield from _tell_step(entry, round, everything)


def _tell_lost_message(entry: dict[str, Any], peer: str | None, round: int | None, everything: bool) -> Iterator[str]:
    message = entry["lost"]
    is_worth_telling = everything or not _is_routine(message)
    if is_worth_telling and peer in (None, entry["from"], entry["to"]) and _is_about_round(message, round):
        yield f"{entry['t']:10.3f}  lost from {entry['from']} to {entry['to']}: {_message(message)}"


def _tell_step(entry: dict[str, Any], round: int | None, everything: bool) -> Iterator[str]:
    """Yield a peer's input, which is the entry's `in`, and below it the effects, its `out`."""
    effects = [each for each in entry["out"] if everything or not _is_routine(each)]
    is_worth_telling = everything or bool(effects) or not _is_routine(entry["in"])
    if is_worth_telling and any(_is_about_round(each, round) for each in (entry["in"], *effects)):
        yield f"{entry['t']:10.3f}  {entry['peer']}  {_input(entry['in'])}"
        yield from (f"{'':12}    -> {_effect(each)}" for each in effects)


def _tell_event(entry: dict[str, Any], round: int | None) -> Iterator[str]:
    if round is None or entry.get("round") == round:
        rest = {key: value for key, value in entry.items() if key not in ("event", "at", "bytes_in", "bytes_out")}
        yield f"{entry['at']:.3f}  {_as_call(entry['event'], rest)}"


def _is_about_round(value: Any, round: int | None) -> bool:
    """Return whether the round occurs anywhere in a value; always true if no round is asked for."""
    if round is None:
        return True
    if isinstance(value, dict):
        return value.get("round") == round or any(_is_about_round(each, round) for each in value.values())
    return isinstance(value, list) and any(_is_about_round(each, round) for each in value)


def _is_routine(value: dict[str, Any]) -> bool:
    """Return whether an input, effect or message is only a sign of life, a timer or a computation."""
    if value["is"] in ("Send", "Received"):
        return _is_routine(value["message"])
    return value["is"] in ("Ping", "Have", "SetTimer", "CancelTimer", "TimerFired", "AcceptBulk", "Compute", "Computed")


def _input(value: dict[str, Any]) -> str:
    match value:
        case {"is": "Received", "peer": peer, "message": message}:
            return f"hears from {peer}: {_message(message)}"
        case {"is": "BulkOffered", "peer": peer, "message": message}:
            return f"is offered by {peer}: {_message(message)}"
        case {"is": "BulkReceived", "peer": peer, "message": message}:
            return f"receives from {peer}: {_message(message)}"
        case {"is": "LinkUp", "peer": peer}:
            return f"has a link to {peer}"
        case {"is": "LinkDown", "peer": peer, "reason": reason}:
            return f"has no link to {peer}: {reason}"
        case {"is": "TimerFired", "key": key}:
            return f"wakes up: {key}"
        case {"is": "Trained", "round": round, "steps": steps}:
            return f"has trained in round {round}: {steps} steps"
        case {"is": "Persisted", "key": key}:
            return f"has it on disk: {key}"
    return _plainly(value)


def _effect(value: dict[str, Any]) -> str:
    match value:
        case {"is": "Send", "peer": peer, "message": message}:
            return f"to {peer}: {_message(message)}"
        case {"is": "SendBulk", "peers": peers, "message": message}:
            return f"to {', '.join(peers)}: {_message(message)}"
        case {"is": "Persist", "record": record}:
            return f"writes down {_plainly(record)}"
        case {"is": "Emit", "event": event}:
            return f"reports {_plainly(event)}"
        case {"is": "Train", "round": round, "seconds": seconds}:
            return f"trains in round {round}, for {seconds} s"
    return _plainly(value)


def _message(value: dict[str, Any]) -> str:
    if value["is"] == "StatementMessage":
        statement = value["statement"]
        return f"member {statement['signer']} says {_plainly(statement['content'])}"
    return _plainly(value)


def _plainly(value: dict[str, Any]) -> str:
    return _as_call(value["is"], {key: each for key, each in value.items() if key != "is"})


def _as_call(name: str, values: dict[str, Any]) -> str:
    """Return a name and its values as `name(key=value, ...)`, without the empty ones."""
    shown = [f"{key}={_short(each)}" for key, each in values.items() if each not in ("", None, [], {})]
    return f"{name}({', '.join(shown)})"


def _short(value: Any) -> str:
    if isinstance(value, dict) and "is" in value:
        return _plainly(value)
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {_short(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_short, value)) + "]"
    return f"{value:.6g}" if isinstance(value, float) else str(value)
