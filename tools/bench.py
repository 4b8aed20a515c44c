"""Runs the benchmarks of `make bench`, and ends with the targets that they missed.

    python tools/bench.py [NAME ...]

A missed target is a result, so the exit status is 1 only if a benchmark did not reach its line of JSON.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).resolve().parents[1] / "benchmarks"
NAMES = (
    "round",
    "channel",
    "paths",
    "forwarders",
    "masks",
    "compressed_updates",
    "deaths",
    "sites",
    "accuracy",
    "star_draw",
    "last_sum",
    "trial",
    "waits",
    "many_rounds",
    "dense",
    "least_squares",
    "plain_loop",
    "engines",
    "jobs",
    "moshpit",
    "papers",
    "secure_round",
    "startup",
    "tables",
    "studies",
    "transfers",
    "study_kinds",
    "study_methods",
    "contributions",
    "leaks",
    "noisy_studies",
    "vertical",
    "vertical_rows",
    "vertical_values",
    "scoring",
    "ranks",
    "pooled_fit",
    "differing_sites",
    "survey",
    "script_passing",
    "script_wait",
    "script_round",
    "script_mistakes",
    "own_statistics",
)
ARGUMENTS = {"noisy_studies": ("--draws", "200", "--large-draws", "50")}

Targets = dict[str, dict[str, Any]]


def targets_of(command: Sequence[str]) -> Targets | None:
    """Run a benchmark while showing its output. Return its targets, or None if it failed."""
    last = ""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            print(line, end="", flush=True)
            last = line
    if process.returncode:
        return None
    try:
        return dict(json.loads(last)["targets"])
    except ValueError, KeyError, TypeError:
        return None


def run(commands: Mapping[str, Sequence[str]]) -> int:
    """Run all benchmarks, also those after a failed one, and print the list. Return the exit status."""
    results = {name: targets_of(command) for name, command in commands.items()}
    failed = [name for name, targets in results.items() if targets is None]
    measured = [(name, *target) for name, targets in results.items() for target in (targets or {}).items()]
    missed = [(name, title, target) for name, title, target in measured if not target["met"]]
    print()
    if failed:
        print(f"failed, so their targets are unknown: {', '.join(failed)}")
    print(f"missed targets: {len(missed)} of {len(measured)}")
    for name, title, target in missed:
        print(f"  {name}: {title}: {target['value']}, target {target['target']}")
    return 1 if failed else 0


def main() -> int:
    """Run the benchmarks that the command line names, or those of `NAMES`."""
    parser = argparse.ArgumentParser(description="Run benchmarks, and list the targets that they missed.")
    parser.add_argument("names", nargs="*", default=NAMES, metavar="NAME", help="a program in benchmarks/, without .py")
    programs = {name: FOLDER / f"{name}.py" for name in parser.parse_args().names}
    for name, program in programs.items():
        if not program.is_file():
            parser.error(f"there is no benchmarks/{name}.py; name one of: {', '.join(NAMES)}")
    return run({name: [sys.executable, "-u", str(path), *ARGUMENTS.get(name, ())] for name, path in programs.items()})


if __name__ == "__main__":
    sys.exit(main())
