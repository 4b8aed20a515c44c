"""`p2pfl demo --liar`: what the report says of a run, and one real peer that lies."""

from pathlib import Path

import pytest

from p2pfl import cli
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import Entry, Evaluated, Event, MemberConvicted, Note, PeerFinished, Refused, RoundEnded
from p2pfl.demo.liar import DEMO_LIES, find, verify_lie
from p2pfl.demo.liar_text import finding_lines
from p2pfl.simulation.liars import LIES


def trace(*events: Event) -> list[Entry]:
    return [Entry(0.0, 0, 0, event) for event in events]


def ended(outcome: str) -> RoundEnded:
    return RoundEnded(0, 1.0, (), {}, None, 0.0, settling=False, outcome=outcome)


def test_a_finding_has_what_honest_members_noted_and_reached() -> None:
    refuted = [Note(f"round {round}: the sum of chunk {round} that bee signed was refuted") for round in (1, 2)]
    done = Evaluated(2, {"accuracy": 0.9, "loss": 1.0}), PeerFinished("done", 2, agreed=True)
    found = find(
        {
            "ant": trace(ended("full"), *refuted, MemberConvicted("bee", "uploaded an impossible header", 1), *done),
            "bee": trace(ended("void"), Refused("ant", "lies"), Evaluated(2, {"accuracy": 0.1})),
            "cat": trace(ended("full"), Refused("bee", "sent no key"), refuted[0], *done),
            "dog": trace(ended("late"), PeerFinished("failed", 0, agreed=False, reason="no member answered")),
        },
        "bee",
    )
    assert found.accusations == (
        ("bee uploaded an impossible header, and was excluded", 1),
        ("the sum that bee signed was refuted", 2),
        ("bee sent no key", 1),
    ), "proofs come first; then what most members say, however often"
    assert found.outcomes == {"full": 2, "late": 1}
    assert (found.metric, found.final_values) == ("accuracy", (0.9, 0.9))
    assert found.failures == {"dog": "no member answered"}
    lines = "\n".join(finding_lines("header", found))
    assert "uploaded an impossible header" in lines
    assert "90.0% accuracy" in lines
    assert "dog: no member answered" in lines


def test_a_lie_is_one_of_the_simulation_s() -> None:
    assert set(DEMO_LIES) <= set(LIES)
    with pytest.raises(InvalidConfig, match="--liar truth: there is no such attack"):
        verify_lie("truth")


@pytest.mark.parametrize(
    ("given", "value"),
    [(["--liar"], "each"), (["--liar", "--rounds", "3"], "each"), (["--liar", "few"], "few"), (["--rounds", "3"], "")],
)
def test_the_name_of_the_lie_can_be_left_out(given: list[str], value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[str] = []
    monkeypatch.setattr("p2pfl.trial.launcher.preload", lambda: None)
    for runs in ("_run", "_run_liars"):
        monkeypatch.setattr(f"p2pfl.commands.demo.{runs}", lambda *_, liar, **others: seen.append(liar))
    with pytest.raises(SystemExit) as end:
        cli.main(["demo", *given])
    assert not end.value.code
    assert seen == [value]


@pytest.mark.long
def test_real_peers_find_and_exclude_a_liar(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        cli.main(["demo", "--liar", "header", "--peers", "4", "--rounds", "4", "--run", str(tmp_path / "run")])
    assert not end.value.code
    printed = capsys.readouterr().out
    assert "peer-1 uploaded an impossible header, and was excluded (3 of the others say so)" in printed
    assert printed.count("accuracy") == 2, "without and with the liar"
