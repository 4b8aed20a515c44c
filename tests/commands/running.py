"""Runs p2pfl's commands in the test's process."""

from dataclasses import dataclass
from pathlib import Path

import pytest

from p2pfl import cli
from p2pfl.trial.local_federation import free_ports

NEW = "/ip4/127.0.0.1/tcp/{}"
COMMANDS = [
    [],
    ["init"],
    *([name] for name in ("invite", "join", "sign", "change")),
    *([name] for name in ("serve", "propose", "jobs", "approve", "refuse", "withdraw", "start", "ledger", "verify")),
    ["code"],
    ["tell"],
    ["run"],
    ["page"],
    ["clean"],
    ["script-link"],
    ["contributions"],
    ["charter"],
    *(["charter", name] for name in ("new", "next", "from", "model", "join", "sign", "merge", "show", "diff", "check")),
    ["vertical"],
    *(["vertical", name] for name in ("count", "match", "value", "train", "transfer", "scorecard", "rehearse")),
    ["data"],
    *(["data", name] for name in ("describe", "check", "reading")),
    ["scenario"],
    *(["scenario", name] for name in ("list", "explain")),
    *([name] for name in ("simulate", "sweep", "compare")),
    *(
        [name]
        for name in (
            "peer",
            "demo",
            "report",
            "alone",
            "finetune",
            "evaluate",
            "importance",
            "predict",
            "export",
            "score",
            "monitor",
            "curves",
            "suites",
            "verify-wire",
            "replay",
            "privacy",
        )
    ),
    ["study"],
    *(["study", name] for name in ("describe", "crosstab", "compare", "correlation", "regression", "survival", "cox")),
    *(["study", name] for name in ("mixed", "meta", "iv", "scorecard", "balance", "evaluate", "trees")),
    ["service"],
    ["service", "install"],
    ["status"],
    ["fetch"],
    ["relay"],
    ["doctor"],
    ["topology"],
]


def run(*arguments: str | Path, code: int = 0) -> None:
    with pytest.raises(SystemExit) as ended:
        cli.main([str(argument) for argument in arguments])
    assert ended.value.code == code


def addresses() -> tuple[str, ...]:
    address = NEW.format(*free_ports(1))
    return "--listen", address, "--announce", address


@dataclass(frozen=True)
class Ended:
    """How a command ended."""

    code: int
    out: str
    error: str

    def line(self) -> str:
        """Return the one line that a failed command leaves, without its beginning."""
        assert self.error.startswith("error: ")
        assert self.error.endswith("\n")
        assert len(self.error.splitlines()) == 1, self.error
        assert "Traceback" not in self.out + self.error
        return self.error.removeprefix("error: ").rstrip("\n")


class Commands:
    """Runs commands in this process."""

    def __init__(self, captured: pytest.CaptureFixture[str]) -> None:
        self._captured = captured

    def __call__(self, *arguments: str | Path) -> Ended:
        with pytest.raises(SystemExit) as raised:
            cli.main([str(argument) for argument in arguments])
        out, error = self._captured.readouterr()
        assert isinstance(raised.value.code, int)
        return Ended(raised.value.code, out, error)

    def well(self, *arguments: str | Path) -> str:
        """Run a command that succeeds; return what it says."""
        ended = self(*arguments)
        assert (ended.code, ended.error) == (0, "")
        return ended.out

    def fault(self, *arguments: str | Path, code: int = 2) -> str:
        """Run a command that fails; return its line."""
        ended = self(*arguments)
        assert ended.code == code
        return ended.line()
