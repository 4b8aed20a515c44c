"""How far federated models are behind centralized training with as many epochs, in points of accuracy or R^2.

gaps        eleven small programs, in one group and on a ring; the default algorithm was chosen on these
stress      programs that were written to break it; it was amended on these
wider       programs of other kinds, and pretrained MiniLM if you give --banking77
unseen      pretrained E5, with --banking77; choose nothing on it, so that it stays a fair test
fashion     all of Fashion-MNIST, also with the short rounds that a trial advises
group-norm  whether group norm serves its CNN better than batch norm
scanners    real trials among three sites whose images differ: each site against training alone
verdicts    how often a trial finds a gain or a loss between equally good models
step        the outer step's time, and whether members agree on its result
harm, cost  shared moments: their harm beside a mistaken or malicious member, and their traffic and time
mistakes    one member's mistake: whether it stops that member, or else what it costs the others
lengths     first updates of honest and mistaken sites, over the limit that a trial gives them
trial       whether real peers compute the same as this benchmark, and what they send
"""

import argparse
import json
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean, median
from typing import Any

import torch
from harness.calibration import report
from learning import accuracy_programs, accuracy_scanners, accuracy_step, accuracy_verdicts, moments_cost
from learning.accuracy_fashion import DEBIAN_FOLDER, fashion, with_group_norm
from learning.accuracy_harm import CASES, MISTAKES, points_behind, score_of
from learning.accuracy_lengths import DIVERGING, shares_of_limit
from learning.accuracy_members import federate
from learning.accuracy_pretrained import pretrained
from learning.accuracy_programs import PROGRAMS, SMALL, Cell, Suite
from learning.accuracy_runs import WAYS, Results, members_of
from learning.accuracy_stress import STRESS
from learning.accuracy_wider import WIDER
from safetensors.torch import load_file

from p2pfl.node.disk.run_files import MODEL_FILE

Measured = tuple[dict[str, Any], dict[str, tuple[float, float]]]
"""Figures, and for each target its value and its upper limit."""
Run = dict[str, Any]
"""The program's name, the fields of its `Cell`, each way's score, and the ways that have `diverged`."""

MAX_LOSS = 1.5
MAX_BEHIND = 5
DEFAULTS = {"in one group": ("fedavg", "spectral"), "on a ring": ("ring-diffusion", "ring-spectral")}
"""The way of release 0.8.0, and today's."""
GROUP, RING = DEFAULTS.values()


@dataclass(frozen=True)
class Selection:
    """The runs that the command line asks for."""

    results: Results
    programs: Sequence[str] | None
    cells: int | None
    epochs: int | None
    further_ways: Sequence[str]

    def runs(self, part: str, suite: Suite, *ways: str) -> list[Run]:
        """Print and return the scores. A run has diverged if its score is not finite or is negative; it counts as 0."""
        ways = tuple(dict.fromkeys((*ways, *self.further_ways)))
        print(f"\n{part + ': members, alpha, seed':34}" + "".join(f"{way:>16}" for way in ways))
        runs = []
        for name, (usual, cells) in suite.items():
            if self.programs and name not in self.programs:
                continue
            program = replace(usual, epochs=self.epochs or usual.epochs)
            for cell in cells[: self.cells]:
                found = {way: self.results.score(f"{part}/{name}", program, cell, way) for way in ways}
                diverged = [way for way, score in found.items() if score is None or score < 0]
                scores = {way: max(score or 0, 0) for way, score in found.items()}
                print_row(f"{name}: {cell.members}, {cell.alpha or 'IID'}, {cell.seed}", list(scores.values()))
                runs.append({"program": name, **cell._asdict(), **scores, "diverged": diverged})
        return runs


def print_row(label: str, values: Sequence[float]) -> None:
    print(f"{label:34}" + "".join(f"{value:16.1f}" for value in values), flush=True)


def summarize_gaps(part: str, runs: Sequence[Run], limits: dict[str, float]) -> Measured:
    """`limits` has, for keys of `DEFAULTS`, the share of 0.8.0's mean gap that may remain."""
    if not runs:
        return {}, {}
    gaps = {way: [run["centralized"] - run[way] for run in runs] for way in runs[0] if way in WAYS}
    means = {way: fmean(each) for way, each in gaps.items()}
    worst = {way: max(each) for way, each in gaps.items()}
    print_row("points behind, mean", list(means.values()))
    print_row("points behind, worst run", list(worst.values()))
    targets = {}
    for where, limit in limits.items():
        old, new = DEFAULTS[where]
        if means[old] > 0:
            targets[f"{part}: gap over 0.8.0's, {where}"] = (means[new] / means[old], limit)
    if part == "fashion":
        targets["fashion: points behind after the trial's advice"] = (means["short-rounds"], 3)
    return {part: {"runs": runs, "mean gap": means, "worst gap": worst}}, targets


def measure_gaps(selection: Selection) -> Measured:
    runs = selection.runs("gaps", SMALL, "centralized", *GROUP, *RING)
    return summarize_gaps("gaps", runs, {"in one group": 0.55, "on a ring": 0.7})


def measure_wider(selection: Selection, banking77: Path | None) -> Measured:
    if banking77 is None:
        print("\nwider: MiniLM is left out; give --banking77 FOLDER")
    suite = WIDER | pretrained(banking77, "minilm") if banking77 else WIDER
    return summarize_gaps("wider", selection.runs("wider", suite, "centralized", *GROUP), {"in one group": 0.7})


def measure_unseen(selection: Selection, banking77: Path | None) -> Measured:
    if banking77 is None:
        print("\nunseen is left out; give --banking77 FOLDER")
        return {}, {}
    runs = selection.runs("unseen", pretrained(banking77, "e5"), "centralized", *GROUP, "short-rounds")
    return summarize_gaps("unseen", runs, {})


def measure_fashion(selection: Selection, folder: Path, part: str) -> Measured:
    if not folder.is_dir():
        print(f"\n{part} is left out; install Debian's dataset-fashion-mnist, or give --fashion-mnist FOLDER")
        return {}, {}
    if part == "group-norm":
        runs = selection.runs(part, with_group_norm(folder), "centralized", "spectral", "short-rounds")
        return summarize_gaps(part, runs, {})
    runs = selection.runs(part, fashion(folder), "centralized", *GROUP, "short-rounds")
    return summarize_gaps(part, runs, {"in one group": 0.7})


def measure_stress(selection: Selection) -> Measured:
    runs = selection.runs("stress", STRESS, *GROUP, *RING)
    return summarize_losses(runs) if runs else ({}, {})


def summarize_losses(runs: Sequence[Run]) -> Measured:
    """Compare with 0.8.0. A mean is over the runs that differ only in their seed."""
    targets: dict[str, tuple[float, float]] = {}
    for where, (old, new) in DEFAULTS.items():
        lost = defaultdict(list)
        for run in runs:
            lost[run["program"], run["members"]].append(run[old] - run[new])
        print(f"\n{'most points lost ' + where:34}{'mean':>16}{'worst run':>16}")
        for (name, members), points in sorted(lost.items(), key=lambda item: -fmean(item[1]))[:6]:
            print_row(f"{name}: {members}", [fmean(points), max(points)])
        largest = max((fmean(points) for (name, _), points in lost.items() if name != "factors"), default=0)
        targets[f"stress: largest mean loss apart from matrix factorization, {where}"] = (largest, 4.5)
        diverged = sum(new in run["diverged"] and old not in run["diverged"] for run in runs)
        targets[f"stress: runs that diverge where 0.8.0 does not, {where}"] = (diverged, 0)
    return {"stress": {"runs": runs}}, targets


def measure_scanners(seeds: int, folder: Path, programs: Sequence[str] | None) -> Measured:
    """Run the trials. The gap of a run is that of its worst site."""
    names = [name for name in accuracy_scanners.PROGRAMS if not programs or name in programs]
    if "resnet" in names and not folder.is_dir():
        print("\nscanners: resnet is left out; install Debian's dataset-fashion-mnist, or give --fashion-mnist FOLDER")
        names.remove("resnet")
    ways = ("federated", "advised")
    print(f"\n{'scanners: seed, site':34}" + "".join(f"{way:>16}" for way in ("alone", *ways)))
    runs = []
    for name in names:
        for seed in range(seeds):
            runs.append(accuracy_verdicts.scanner_trial(name, seed, folder))
            for site in runs[-1]:
                print_row(f"{name}: {seed}, {site['site']}", [site[way] for way in ("alone", *ways)])
    if not runs:
        return {}, {}
    gaps = {way: [max(site["alone"] - site[way] for site in run) for run in runs] for way in ways}
    means = {way: fmean(each) for way, each in gaps.items()}
    worst = {way: max(each) for way, each in gaps.items()}
    print_row("worst site, points behind, mean", [0, *means.values()])
    print_row("the same in the worst run", [0, *worst.values()])
    unnamed = sum(any(site["alone"] - site["federated"] > 10 and not site["is_named"] for site in run) for run in runs)
    return {"scanners": {"runs": runs, "mean gap": means, "worst gap": worst}}, {
        "scanners: points that the worst site is behind training alone": (worst["federated"], 3),
        "scanners: runs in which a site loses over 10 points, and no line names it": (unnamed, 0),
    }


def measure_verdicts() -> Measured:
    """Also count the verdicts if the federated model's weights are three times as wrong, so that silence shows."""
    counts = {}
    for label, error in (("equally good", 1), ("one is worse", 3)):
        print(f"\n{label + ': runs with a verdict':34}" + "".join(f"{size:16}" for size in accuracy_verdicts.SIZES))
        counts[label] = {
            metric: [accuracy_verdicts.runs_with_verdicts(metric, size, error) for size in accuracy_verdicts.SIZES]
            for metric in accuracy_verdicts.METRICS
        }
        for metric, row in counts[label].items():
            print_row(metric, row)
    most = max(map(max, counts["equally good"].values()))
    return {"verdicts": counts}, {"verdicts in 40 runs with equally good models, worst case": (most, 4)}


def measure_step() -> Measured:
    times = {name: accuracy_step.nanoseconds(shapes) for name, shapes in accuracy_step.SHAPES.items()}
    print(f"\nCPU nanoseconds for each weight: {times}")
    return {"nanoseconds for each weight": times}, {
        "nanoseconds of the outer step for each weight": (max(each["outer step"] for each in times.values()), 25),
        "distance between members' starts over a round's update": (accuracy_step.disagreement(), 0.05),
    }


def measure_harm(seeds: int) -> Measured:
    print(f"\n{'points lost by shared moments':34}{'mean':>6}{'worst':>7}")
    lost = {}
    for name, case in CASES.items():
        lost[name] = [
            score_of(case, seed, shares_moments=False) - score_of(case, seed, shares_moments=True)
            for seed in range(seeds)
        ]
        print(f"{name:34}{fmean(lost[name]):6.1f}{max(lost[name]):7.1f}", flush=True)
    worst = max(map(fmean, lost.values()))
    return {"points lost": lost}, {"points that the default loses beside an odd member, worst case": (worst, MAX_LOSS)}


def measure_mistakes(seeds: int) -> Measured:
    """Run each mistake. Nothing is lost if it stops its member: the others wait for the corrected script."""
    print(f"\n{'a mistake at one of four members':34}{'stopped':>8}{'most points behind':>20}")
    behind = {}
    for name, case in MISTAKES.items():
        behind[name] = [points_behind(case, seed) for seed in range(seeds)]
        worst = max(points or 0 for points in behind[name])
        print(f"{name:34}{behind[name].count(None):8}{worst:20.1f}", flush=True)
    harmful = [name for name, runs in behind.items() if max(points or 0 for points in runs) > MAX_BEHIND]
    return {"points behind": behind, "harmful mistakes": harmful}, {
        f"kinds of mistakes that leave the others over {MAX_BEHIND} points behind": (len(harmful), 0)
    }


def measure_lengths(programs: Sequence[str] | None) -> Measured:
    shares = defaultdict(list)
    for name, (program, _) in (*SMALL.items(), *WIDER.items(), *STRESS.items()):
        if not programs or name in programs:
            for site, share in shares_of_limit(program):
                shares[f"{site}, at a diverging rate" if name in DIVERGING else site].append(share)
    print(f"\n{'first update over its limit':58}{'stopped':>8}{'of':>6}{'least':>10}{'median':>10}{'most':>10}")
    figures = {}
    for site, each in shares.items():
        stopped = sum(share > 1 for share in each)
        figures[site] = {"stopped": stopped, "of": len(each), "median": min(median(each), sys.float_info.max)}
        print(f"{site:58}{stopped:8}{len(each):6}{min(each):10.2g}{median(each):10.2g}{max(each):10.2g}")
    honest = shares["honest"] or [0]
    return {"lengths": figures}, {"share of honest sites that stop": (fmean(share > 1 for share in honest), 1 / 200)}


def measure_cost() -> Measured:
    added = moments_cost.added_cost()
    limits = {"traffic": 0.01, "time": 0.05}
    return {}, {f"share of {name} that shared moments add": (added[name], limit) for name, limit in limits.items()}


def run_trial(name: str, cell: Cell, algorithm: str) -> tuple[dict[str, torch.Tensor], float]:
    """Return the result of real peers, and the bytes that one of them has sent."""
    options = f"--peers {cell.members} --alpha {cell.alpha} --seed {cell.seed} --set training.algorithm={algorithm}"
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary, "trial")
        command = [sys.executable, "-m", "p2pfl", "run", accuracy_programs.__file__, "--run", str(folder)]
        subprocess.run([*command, *options.split(), "--", name, str(cell.seed)], check=True, stdout=subprocess.DEVNULL)
        ends = [json.loads(path.read_text().splitlines()[-1]) for path in folder.glob("peers/*/trace.jsonl")]
        return load_file(folder / MODEL_FILE), fmean(end["bytes_out"] for end in ends)


def check_trial() -> Measured:
    """Train one program with shared moments and `spectral`, here and among real peers."""
    name, cell = "noisy-adam", Cell(4, 0.1, 6)
    program = PROGRAMS[name]
    members = members_of(program, cell)
    here = federate(members, program.test, program.epochs, algorithm="spectral")
    weights, sent = run_trial(name, cell, "spectral")
    _, sent_by_fedavg = run_trial(name, cell, "fedavg")
    model = members[0].model
    distance = max(float((weights[key] - tensor).abs().max()) for key, tensor in model.state_dict().items())
    model.load_state_dict(weights)
    real = program.test(model)
    print(f"\n{name}: {here:.2f} % here, {real:.2f} % in a trial; weights differ by at most {distance:.1e}")
    return {"trial": {"here": here, "real": real, "largest difference of a weight": distance}}, {
        "points between this benchmark and a trial": (abs(here - real), 0.5),
        # The updates have the same length, but two trials differ a little in their other messages.
        "share of traffic that spectral adds": (sent / sent_by_fedavg - 1, 0.01),
    }


def parse_options(parts: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    parser.add_argument("--programs", nargs="+", metavar="NAME", help="only these programs, as the tables name them")
    parser.add_argument("--cells", type=int, help="only so many runs of each program")
    parser.add_argument("--epochs", type=int, help="in place of each program's own; the targets are for those")
    parser.add_argument("--also", nargs="+", choices=WAYS, default=[], help="further ways to train")
    parser.add_argument("--seeds", type=int, default=3, help="for harm, mistakes and scanners")
    parser.add_argument("--banking77", type=Path, metavar="FOLDER", help="has that dataset's train.csv and test.csv")
    parser.add_argument("--fashion-mnist", type=Path, metavar="FOLDER", default=DEBIAN_FOLDER, help="has its .gz files")
    parser.add_argument(
        "--results", type=Path, metavar="FILE", help="stores and reuses scores; delete it if code changes"
    )
    options = parser.parse_args()
    if options.banking77 and not all((options.banking77 / name).is_file() for name in ("train.csv", "test.csv")):
        parser.error(f"{options.banking77} lacks train.csv or test.csv; see docs/benchmarks.md for their source")
    known = SMALL | STRESS | WIDER | fashion(options.fashion_mnist) | with_group_norm(options.fashion_mnist)
    if options.banking77:
        known |= pretrained(options.banking77, "minilm") | pretrained(options.banking77, "e5")
    names = {*known, *accuracy_scanners.PROGRAMS}
    if unknown := set(options.programs or ()) - names:
        parser.error(f"there is no program {min(unknown)}; name one of: {', '.join(sorted(names))}")
    return options


def main() -> None:
    """Measure, and end with one line of JSON."""
    parts = {
        "gaps": lambda: measure_gaps(selection),
        "stress": lambda: measure_stress(selection),
        "wider": lambda: measure_wider(selection, options.banking77),
        "unseen": lambda: measure_unseen(selection, options.banking77),
        "fashion": lambda: measure_fashion(selection, options.fashion_mnist, "fashion"),
        "group-norm": lambda: measure_fashion(selection, options.fashion_mnist, "group-norm"),
        "scanners": lambda: measure_scanners(options.seeds, options.fashion_mnist, options.programs),
        "verdicts": measure_verdicts,
        "step": measure_step,
        "harm": lambda: measure_harm(options.seeds),
        "cost": measure_cost,
        "mistakes": lambda: measure_mistakes(options.seeds),
        "lengths": lambda: measure_lengths(options.programs),
        "trial": check_trial,
    }
    options: argparse.Namespace = parse_options(list(parts))
    selection: Selection = Selection(
        Results(options.results), options.programs, options.cells, options.epochs, options.also
    )
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    figures: dict[str, Any] = {}
    targets = {}
    for part in options.only:
        part_figures, limits = parts[part]()
        figures |= part_figures
        for name, (value, limit) in limits.items():
            targets[name] = {"value": float(value), "target": limit, "met": bool(value <= limit)}
            print(f"{name}: {value:.3g}, at most {limit}", flush=True)
    report("accuracy", figures, targets)


if __name__ == "__main__":
    main()
