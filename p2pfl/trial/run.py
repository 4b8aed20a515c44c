"""Directs a trial: first the baselines, then the federation. The first failure ends all processes.

A copy starts when the previous one has reached `p2pfl.join`, so that downloads are made once, and no site reads
another's scratch file. Copies leave their loops in turn, a federated one last, so that a file which all save afterwards
has the federated model.
"""

import os
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

import tomlkit

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, P2pflError, RoundFailed
from p2pfl.core.imports import without_collection
from p2pfl.core.inputs import INPUTS_FILE, Lists
from p2pfl.core.settings import merged
from p2pfl.core.terms.hints import HintTerms
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.core.terms.task import MAX_NAMES
from p2pfl.core.text import figure_text
from p2pfl.core.trace import Event, SharedEvaluated
from p2pfl.gossip.overlay.topology import overlay_of
from p2pfl.learning.tensors.tensor_names import some
from p2pfl.node.charter.weighting import weighting_terms
from p2pfl.node.charter.word_size import with_exact_words, word_size_note
from p2pfl.node.disk.charter_file import CHARTER_FILE, INITIAL_FILE, load_charter
from p2pfl.node.disk.inputs_file import write_trial_lists
from p2pfl.node.disk.run_files import MODEL_FILE, PEERS_FOLDER, SOCKET_FILE
from p2pfl.node.disk.script_notes import Length, read_note
from p2pfl.node.disk.start_file import add_constants, add_tied_names
from p2pfl.node.disk.store import link, write_atomic
from p2pfl.node.disk.trial_files import JOB_FILE, START_FILE, write_hints
from p2pfl.node.jobs.training import drift, extrapolation
from p2pfl.node.jobs.training.ending import result_warnings
from p2pfl.node.jobs.training.footprint import footprint_text, room_warnings
from p2pfl.node.jobs.training.star_price import graph_warnings
from p2pfl.node.monitoring.shared_metrics import means_of
from p2pfl.script.arguments import filled
from p2pfl.script.comparison import ALL_SITES, Comparison, Curve, until
from p2pfl.script.federated_metrics import best_round_in, best_round_notes, shared_metrics_in
from p2pfl.script.inputs.own_lists import shown
from p2pfl.script.links.terms import read_terms
from p2pfl.script.role import Mode, Role
from p2pfl.script.runner import command_for, with_hash_seed
from p2pfl.script.warning import OF_PEER
from p2pfl.trial.attendance import attendance_in
from p2pfl.trial.copies import Copy, Record, ScriptFailed
from p2pfl.trial.gossip import Gossip, distances_of
from p2pfl.trial.gpus import gpu_advice, visible_gpus, with_gpu
from p2pfl.trial.hints import common_names, longest_update
from p2pfl.trial.launcher import Launcher, describe
from p2pfl.trial.pace import Pace
from p2pfl.trial.peers import create_peers, launcher_of, preload_peers
from p2pfl.trial.privacy import WITHOUT_DP, WITHOUT_NOISE, WITHOUT_NOISE_FOLDER, bias_warnings, privacy_notes
from p2pfl.trial.remedies import advice_for, helped_by_own_statistics, site_gains
from p2pfl.trial.results import (
    NOT_COMPARABLE,
    Result,
    clip_margin,
    doubts,
    each_once,
    federated_curve,
    finishers,
    first_fault,
    is_clipping_safe,
    kept_metrics,
    length_notes,
    mean_curve,
    mean_of,
    missing_steps,
    mistakes_of,
    site_doubts,
    site_rows,
    start_warnings,
    verify_same_data,
    weighting_notes,
    why_no_comparison,
)
from p2pfl.trial.same_data import same_data_warnings
from p2pfl.trial.settings import TrialSettings
from p2pfl.trial.shared_files import Phases, SharedFiles, collision, shared_files
from p2pfl.trial.sharing import job_terms, sharing_hints, trial_terms
from p2pfl.trial.signals import interrupted_by_signals
from p2pfl.trial.starter import Starter
from p2pfl.trial.union import Collected, united, verify_suffices
from p2pfl.trial.units import unit_warnings
from p2pfl.trial.workload import workload_of

if TYPE_CHECKING:
    from p2pfl.trial.local_federation import LocalFederation

POLL_SECONDS = 0.025
JOINING_FOLDER = "joining"
MODES: tuple[Mode, ...] = ("local-only", "federated", "centralized")
BASELINES: tuple[Mode, ...] = ("local-only", "centralized")


class Trial:
    """One run of `p2pfl run SCRIPT`.

    Args:
        folder: the trial's folder, which is empty.
        settings: the user's choices.
        tell: shows a line of progress.
        debug: whether peers print their tracebacks.
    """

    def __init__(self, folder: Path, settings: TrialSettings, tell: Callable[[str], None], *, debug: bool) -> None:
        self._folder = folder.absolute()
        self._settings = settings
        self._rounds = settings.rounds
        self._tell = tell
        self._debug = debug
        self._is_private = "examples" in settings.sections().get("privacy", {})
        self._is_on_graph = settings.averaging.get("topology", "groups") != "groups"
        self._omits_noise = False
        self._default_algorithm: dict[str, Any] = {}
        """Its terms. The job's file does not have them, because real members may not allow it."""
        self._algorithm_notes: list[str] = []
        self._environment = with_hash_seed(os.environ)
        self._cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
        self._gpus = visible_gpus(self._environment)
        self._gpu_turns: dict[Copy, int] = {}
        self._starter = Starter(meanwhile=_preload)
        self._cleanup = ExitStack()
        self._copies: list[Copy] = []
        self._started: list[Copy] = []
        """Also a baseline that was given up, and the copies without noise."""
        self._launcher: Launcher | None = None
        self._rounds_shown: dict[str, int] = {}
        self._pace = Pace()
        self._began = time.time()

    def run(self) -> Result:
        """Run all copies to their ends.

        Raises:
            P2pflError: a copy or a peer has failed, or the settings do not suit the script.
            KeyboardInterrupt: a signal has stopped the trial.
        """
        if renamed := [f"{peer} is {label}" for peer, label in self._settings.labels.items() if peer != label]:
            self._tell(f"the graph has {self._settings.peers} nodes: {', '.join(renamed)}")
        with interrupted_by_signals(), closing(self._starter), self._cleanup:
            first = self._start_sites() if self._settings.sites else self._start_centralized()
            first_join = time.time_ns()  # What the script has downloaded until here is no output.
            _preload()
            self._choose_rounds(first.record.total_steps)
            federation = self._look_at_script(first)
            self._tell_costs()
            warnings = []
            if not self._settings.has_baselines:
                self._give_up_baselines(first)
            elif self._settings.sites:
                warnings = self._run_sites_alone(first)
            else:
                warnings = self._run_baselines(first)
            if line := self._settings.advice_on_rounds(read_note(self._folder, Length), first.record.round_steps):
                self._tell(line)
            baselines = [first.record, *self._records("local-only")]
            unchanged = sorted(set.intersection(*(record.unchanged for record in baselines)))
            # One round does not show that a buffer is constant.
            constant = None if unchanged and not self._settings.has_baselines else self._nameable(unchanged)
            if has_moments := all(record.has_moments for record in baselines):
                self._settings = self._settings.for_adam()
            is_suited = self._settings.training.share_moments or _is_sgd(baselines)
            self._choose_algorithm(suits_correction=bool(is_suited))
            if unchanged or self._default_algorithm or self._settings.weighted or has_moments:
                federation = self._found_federation(baselines, constant)
            self._write_job(baselines, constant)
            self._store_constants_once()
            has_cost = self._is_private and self._settings.has_baselines and any(first.record.curve.values())
            without_dp = self._run_without_dp() if has_cost and self._records("centralized") else None
            without_noise = self._run_without_noise(baselines, constant) if has_cost else []
            self._run_federation(federation)
        if own := [copy.role.peer for copy in self._started if copy.record.uses_own_statistics]:
            self._tell(
                f"the federated figures and saved files of {', '.join(own)} are with own statistics of batch norm"
            )
        warnings += start_warnings(first.record, self._records("federated")[1], first.role.name)
        shutil.copy(self._result_run(federation) / MODEL_FILE, self._folder / MODEL_FILE)
        add_constants(self._folder / INITIAL_FILE, self._folder / MODEL_FILE)
        add_tied_names(self._folder / MODEL_FILE)
        files = self._shared_files(first_join)
        hints = sharing_hints(load_charter(self._folder / CHARTER_FILE), first.record)
        result = self._result(federation, {"metrics": hints, "files": files.notes}, [*warnings, *files.warnings])
        result = self._with_shared(self._with_privacy(result, without_noise, without_dp), self._result_run(federation))
        return self._with_verdicts(result)

    def _with_verdicts(self, result: Result) -> Result:
        charter = load_charter(self._folder / CHARTER_FILE)
        copies = [(copy.role.site, copy.record) for copy in self._started]
        units = unit_warnings(self._records("local-only"), self._records("federated"), by_site=bool(result.sites))
        warnings = [*same_data_warnings(charter, copies, result.sites), *units, *result.warnings]
        is_comparable = not any(each.startswith(NOT_COMPARABLE) for each in warnings)
        advice = advice_for(charter, result, result.sites, self._records("federated"), is_comparable=is_comparable)
        result = replace(result, warnings=warnings, advice=advice)
        if not (result.sites and is_comparable):
            return result
        helped = helped_by_own_statistics(charter, result.sites, self._records("federated"))
        return replace(result, gains=site_gains(charter, result.sites), own_statistics=helped)

    def _with_default_algorithm(self, charter: Charter, *, suits_correction: bool) -> tuple[Charter, str]:
        if not extrapolation.is_open(self._settings.terms["training"]):
            return charter, ""
        if charter.training.traits.is_fedavg and drift.can_correct_drift(charter):
            if not suits_correction:
                return charter, drift.UNCORRECTED
            charter = drift.corrected(charter)
        return extrapolation.extrapolated(charter, suits_correction=suits_correction)

    def _choose_algorithm(self, *, suits_correction: bool) -> None:
        so_far = load_charter(self._folder / CHARTER_FILE)
        charter, note = self._with_default_algorithm(so_far, suits_correction=suits_correction)
        traits = charter.training.traits
        name = "fedavg" if traits.is_fedavg else traits.name
        if charter is not so_far:
            self._default_algorithm = extrapolation.algorithm_terms(charter)
            plain = "training.options.inner=local-sgd" if traits.shares_a_part else "training.algorithm=fedavg"
            name += f"; for FedAvg, add --set {plain}"
        self._algorithm_notes = [name, note] if note else [name]

    def _choose_rounds(self, total_steps: int | None) -> None:
        self._settings = self._settings.for_steps(total_steps)
        self._rounds = self._settings.rounds
        if self._settings.has_default_rounds and total_steps not in (None, self._rounds):
            self._tell(f"dividing the script's {total_steps} steps into {self._rounds} rounds; --rounds changes that")

    def _shared_files(self, first_join: int) -> SharedFiles:
        last = next(copy for copy in self._copies if copy.role.mode == "federated")  # It starts first, and leaves last.
        joins = [copy.role.opened_at("join") for copy in self._started]
        sites = [copy.role.site for copy in self._started]
        phases = Phases(first_join, last.started_at, last.role.opened_at("leave"), joins, sites, last.role.site)
        return shared_files(Path.cwd(), phases, [copy.record.written for copy in self._started])

    def _found_federation(self, baselines: Sequence[Record], constant: list[str] | None) -> "LocalFederation":
        """Write the peers' folders and their charter, by what these copies have reported so far."""
        settings = self._settings
        terms = trial_terms(settings, baselines[0])
        if settings.weighted:
            terms = merged({"averaging": weighting_terms(self._most_examples())}, terms)
        terms = extrapolation.with_named_form(merged(terms, self._default_algorithm), settings.labels, is_script=True)
        return create_peers(
            self._folder,
            settings.peers,
            terms,
            settings.seed,
            constant,
            sites=settings.sites,
            inputs=baselines[0].inputs,
        )

    def _most_examples(self) -> int:
        counts = [copy.record.examples or 0 for copy in self._started if copy.role.mode != "federated"]
        if not all(counts):
            raise InvalidConfig(
                "--weighted needs the number of examples; call p2pfl.partition before p2pfl.join, or give that "
                "examples="
            )
        return max(counts)

    def _write_job(self, baselines: Sequence[Record], constant: list[str] | None) -> None:
        """Write the job's file for `p2pfl propose --like`."""
        job: dict[str, Any] = {"name": Path(self._settings.script).name, "task": "script", "start": START_FILE}
        if constant is not None:
            job["constant"] = constant
        if self._settings.weighted:
            job["weighted"] = self._most_examples()
        if _is_sgd(baselines):
            job["trains_with_sgd"] = True
        job["extrapolates"] = True
        job |= job_terms(self._settings, baselines[0])
        write_atomic(self._folder / JOB_FILE, tomlkit.dumps(job).encode())

    def _start_centralized(self) -> Copy:
        """Start the first copy. It has the rows of all parts, so no other need collect its values."""
        if further := self._settings.further_values:
            write_trial_lists(self._folder, further)
        first = self._start("centralized", 0)
        self._unite({first.role.name: first.record.collected})
        return first

    def _start_sites(self) -> Copy:
        """Start the first site's baseline, and return it. If the script has lists, start all, and unite theirs."""
        collected: dict[str, Collected] = {}
        failed: list[int] = []
        for index, site in enumerate(self._settings.sites):
            try:
                copy = self._start("local-only", index)
            except P2pflError:
                copy = self._started[-1]
                if copy.role.site != site or not copy.record.collected.lists:
                    raise
                self._discard(copy)
                failed.append(index)
            collected[site] = copy.record.collected
            if index == 0 and not copy.record.collected.lists:
                break
        for index in failed:  # Its test rows may have a label that only other sites' training rows have.
            write_trial_lists(self._folder, united(collected, self._settings.further_values))
            copy = self._start("local-only", index)
            collected[copy.role.site] = copy.record.collected
            self._tell(f"{copy.role.name} has failed with its own labels and categories, and so gets all sites'")
        self._copies.sort(key=lambda copy: copy.role.index)
        verify_suffices(self._unite(collected), collected)
        return self._copies[0]

    def _unite(self, collected: Mapping[str, Collected]) -> Lists:
        further = self._settings.further_values
        if union := united(collected, further):
            write_trial_lists(self._folder, union)
        if unused := [name for name, values in further.items() if values and name not in union]:
            self._tell(f"warning: the script does not use the survey's values of {shown(unused)}")
        return union

    def _discard(self, copy: Copy) -> None:
        copy.stop()
        self._copies.remove(copy)
        self._started.remove(copy)
        shutil.rmtree(copy.role.folder)

    def _look_at_script(self, first: Copy) -> "LocalFederation":
        """Found the federation by the first copy, and let that begin. With sites' lists, a second one describes it."""
        if not (self._settings.sites and first.record.collected.lists):
            return self._found_by(first)
        second = self._start("local-only", 0, describes=True)
        federation = self._found_by(second)
        self._wait_until(lambda: bool(second.record.curve) or second.has_ended)
        first.record.describe_as(second.record)
        self._discard(second)
        first.role.open("join")
        first.role.open("train")
        return federation

    def _found_by(self, first: Copy) -> "LocalFederation":
        """Let a copy begin, and found the federation for it. Only an evaluation shows which metrics it has."""
        federation = self._found_federation([first.record], constant=[])
        first.role.open("join")
        if self._settings.shares_metrics:
            self._wait_until(lambda: "train" in first.record.gates)
            federation = self._found_federation([first.record], constant=[])
            first.role.open("train")
        return federation

    def _tell_costs(self) -> None:
        """Say before any training what a large model needs, and whom the graph gives too little weight."""
        charter, _ = self._with_default_algorithm(load_charter(self._folder / CHARTER_FILE), suits_correction=True)
        if footprint := footprint_text(charter):
            self._tell(footprint)
        for warning in (*room_warnings(charter, self._folder, self._settings.peers), *graph_warnings(charter)):
            self._tell(f"warning: {warning}")

    def _nameable(self, constant: list[str]) -> list[str] | None:
        """Return the constant buffers for the job; None, as without a trial, if a charter cannot name so many."""
        if len(constant) > MAX_NAMES:
            self._tell(f"training does not change {len(constant)} buffers, too many for a job to name")
            return None
        if constant:
            self._tell(f"training does not change {some(constant)}, which the job therefore does not average")
        return constant

    def _store_constants_once(self) -> None:
        """Make the start file a second name of the charter's initial model, which has the same values."""
        if read_terms(self._folder / CHARTER_FILE).constants:
            link(self._folder / INITIAL_FILE, self._folder / START_FILE)

    def _run_baselines(self, centralized: Copy) -> list[str]:
        """Run the baselines, if the script allows a comparison. Return warnings about that."""
        record = centralized.record
        # A script may partition as late as in its first round.
        self._wait_until(lambda: bool(record.curve and (record.splits or record.rounds)))
        if record.splits:
            split = max(record.splits, key=lambda each: each.examples)
            self._tell(f"partitioned {split.examples} examples into {self._settings.peers} parts, {split.method}")
        elif record.partition_id_by == "trial":
            self._tell(
                f"the app splits its data into {self._settings.peers} parts by partition-id, whatever --alpha is"
            )
        if reasons := why_no_comparison(record):
            # A buffer counts as constant only if it has lasted through all rounds. One round shows the optimizer.
            self._wait_until(lambda: centralized.has_ended or (record.rounds > 0 and not record.unchanged))
            centralized.stop()
            self._copies.remove(centralized)
            self._tell("skipping the baselines, which need p2pfl.partition and evaluate=")
            return reasons
        self._run_local_only(record, range(self._settings.peers))
        return doubts(record, self._records("local-only"), is_private=self._is_private)

    def _give_up_baselines(self, first: Copy) -> None:
        """End the copies that describe the job. The first one's first round shows the optimizer."""
        if self._settings.weighted:
            for index in range(len(self._copies), len(self._settings.sites)):
                self._start("local-only", index)
        self._wait_until(lambda: first.has_ended or first.record.rounds > 0)
        for copy in self._copies:
            copy.stop()
            copy.role.open("join")  # The search for shared files takes this as the end of its start.
        self._copies.clear()

    def _run_sites_alone(self, first: Copy) -> list[str]:
        """Run each site's baseline. Even without metrics, that shows its number of examples and constant buffers."""
        self._run_local_only(first.record, range(1, self._settings.peers))
        local = dict(zip(self._settings.sites, self._records("local-only"), strict=True))
        return site_doubts(local, self._settings.training.monitor)

    def _run_local_only(self, first: Record, indices: range) -> None:
        """Let these baselines join, and then train, as many at once as there are cores."""
        started = {copy.role.index: copy for copy in self._copies if not copy.role.is_open("join")}
        waiting = []
        for index in indices:
            waiting.append(started.get(index) or self._start("local-only", index))
            waiting[-1].role.open("join")
        self._wait_until(lambda: first.names is not None and all("named" in each.record.gates for each in waiting))
        if any(copy.record.names != first.names for copy in waiting):
            self._try_joining(first)
        at_once = min(self._cores, self._settings.peers)
        while waiting:
            self._wait_until(lambda: len(self._running()) - len(waiting) < at_once)
            waiting.pop(0).role.open("named")
        self._wait_until(lambda: not self._running())

    def _try_joining(self, first: Record) -> None:
        """Let a federation only join, so that a stop for other names or transformers need not wait for the baselines.

        These cannot decide that, since a site's baseline has its own lists and totals.
        """
        other = self._beside(JOINING_FOLDER, first, tell=lambda _: None)
        (other._folder / JOB_FILE).touch()  # for the hints
        # The baselines may have left too little memory. A script's own error comes again in the real federation.
        with other._cleanup, suppress(ScriptFailed):
            copies = other._join_federation(other._found_federation([first], constant=[]))
            other._wait_until(lambda: all(copy.record.names is not None for copy in copies))
        shutil.rmtree(other._folder)

    def _beside(self, name: str, first: Record, tell: Callable[[str], None]) -> Trial:
        """Return a trial for a further federation, in a subfolder."""
        folder = self._folder / name
        folder.mkdir()
        link(self._folder / START_FILE, folder / START_FILE)
        if first.inputs is not None:
            link(self._folder / INPUTS_FILE, folder / INPUTS_FILE)
        other = Trial(folder, self._settings, tell, debug=self._debug)
        other._starter = self._starter
        other._began = self._began
        other._started = list(self._started)  # They have counted the examples.
        return other

    def _run_without_dp(self) -> Record:
        """Run the centralized baseline with neither clipping nor noise, and return its record."""
        copy = self._start("centralized", 0, omits_noise=True)
        copy.role.open("join")
        with suppress(P2pflError):  # A learning rate for clipped gradients may diverge. A note says so.
            self._wait_until(lambda: copy.has_ended)
        copy.record.mistakes.clear()
        self._copies.remove(copy)
        return copy.record

    def _run_without_noise(self, baselines: Sequence[Record], constant: list[str] | None) -> list[Record]:
        """Run a federation whose scripts add no noise, and return their records."""
        other = self._beside(WITHOUT_NOISE_FOLDER, baselines[0], self._tell)
        folder = other._folder
        other._omits_noise = True
        other._started = self._started
        with other._cleanup:
            other._run_federation(other._found_federation(baselines, constant))
        shutil.rmtree(folder / PEERS_FOLDER)  # Their charter claims a privacy that their models do not have.
        for name in (CHARTER_FILE, INITIAL_FILE, START_FILE):
            (folder / name).unlink()
        return other._records("federated")

    def _run_federation(self, federation: "LocalFederation") -> None:
        charter = load_charter(self._folder / CHARTER_FILE)
        suite = charter.security.suite
        masks = "with" if charter.averaging.masks == "on" else "WITHOUT"
        self._tell(f"starting {self._settings.peers} peers {masks} secure aggregation, cipher suite {suite}")
        if self._algorithm_notes:
            name, *remarks = self._algorithm_notes
            for line in (f"the algorithm is {name}", *remarks):
                self._tell(line)
        with_exact_words(self._settings.averaging, self._tell)  # for its notes, which come once
        if note := word_size_note(charter, self._folder):
            self._tell(note)
        if charter.shares_moments:
            self._tell("Adam's step sizes are aligned between members, unless you --set training.share_moments=false")
        elif charter.training.share_moments:
            self._tell(f"training.share_moments has no effect {charter.obstacle_to_moments}")
        self._join_federation(federation)
        self._wait_until(lambda: not self._running())
        self._poll_peers()  # for their last events
        self._write_hints()

    def _join_federation(self, federation: "LocalFederation") -> list[Copy]:
        """Start the peers and their copies, and let these join."""
        launcher = launcher_of(federation, debug=self._debug)
        copies = [self._start("federated", index) for index in range(self._settings.peers)]
        self._launcher = launcher
        self._cleanup.callback(launcher.kill_all)
        launcher.start()
        self._wait_until(lambda: all((home.run_path / SOCKET_FILE).exists() for home in federation.homes))
        for copy in copies:
            copy.role.open("sum")
        self._wait_until(lambda: all("join" in copy.record.gates for copy in copies))
        copies[0].role.open("join")  # The others compare their names with this one's.
        self._wait_until(lambda: copies[0].record.names is not None)
        self._write_hints()
        for copy in copies[1:]:
            copy.role.open("join")
        return copies

    def _write_hints(self) -> None:
        """Give the job's file the hints that are known so far. The federated copies read them there, too."""
        if self._is_private:
            return
        by_site = bool(self._settings.sites)
        measured = self._records("local-only" if by_site else "federated")
        updates = longest_update(measured, self._settings.parameters, by_site=by_site)
        write_hints(self._folder, HintTerms(names=common_names(self._records("federated")), updates=updates))

    def _start(self, mode: Mode, index: int, *, omits_noise: bool = False, describes: bool = False) -> Copy:
        """Start a copy, and return it when it has reached `p2pfl.join`, or waits for the others in `secure_sum`."""
        settings = self._settings
        site = settings.sites[index] if settings.sites else ""
        role = Role(
            str(self._folder),
            mode,
            index,
            settings.peers,
            settings.alpha,
            settings.seed,
            os.getpid(),
            site,
            settings.shares_metrics,
            is_private=self._is_private,
            omits_noise=omits_noise or self._omits_noise,
            began=self._began,
            describes=describes,
        )
        defaults = {
            "OMP_NUM_THREADS": str(max(1, self._cores // settings.peers)),
            "PYTHONUNBUFFERED": "1",
            "MPLBACKEND": "agg",  # `pyplot.show` would wait for the user in each copy.
        }
        environment = with_gpu(defaults | self._environment, self._gpus, len(self._copies))
        arguments, of_parameters = filled(settings.arguments_of(site), settings.parameters, role.output)
        copy = Copy(role, command_for(settings.script, arguments), environment | of_parameters, self._starter)
        self._cleanup.callback(copy.stop)
        self._gpu_turns[copy] = len(self._copies)
        self._copies.append(copy)
        self._started.append(copy)
        self._wait_until(lambda: bool(copy.record.gates))
        return copy

    def _wait_until(self, is_reached: Callable[[], bool]) -> None:
        while not is_reached():
            time.sleep(POLL_SECONDS)
            self._poll_peers()  # first, because a peer's failure also ends its script, with less to say
            for copy in self._copies:
                self._poll(copy)
                verify_same_data(self._copies[0].record, copy.record)
            self._show_progress()
            self._let_one_leave()

    def _poll(self, copy: Copy) -> None:
        """Read a copy's news. If it has failed because of the other copies, say so: the script may be correct."""
        running = [self._gpu_turns[each] for each in self._running()]
        try:
            copy.poll()
        except P2pflError as failure:
            output = failure.output if isinstance(failure, ScriptFailed) else str(failure)
            if advice := gpu_advice(output, self._gpus, self._gpu_turns[copy], running):
                failure.args = (f"{failure}; {advice}",)
            if advice or not isinstance(failure, ScriptFailed):
                raise
            others = [each for each in self._started if each is not copy]
            for other in others:
                with suppress(P2pflError):
                    other.poll()
            written = {path for other in others for path in other.record.written}
            if others and (advice := collision(Path.cwd(), self._started[0].started_at, written, failure.output)):
                failure.args = (f"{failure}; {advice}",)
            raise

    def _poll_peers(self) -> None:
        if self._launcher is None:
            return
        if failures := self._launcher.failures():
            raise RoundFailed(describe(failures, self._settings.peers))
        for record, entries in zip(self._records("federated"), self._launcher.read_new().values(), strict=True):
            for entry in entries:
                record.note_of_peer(entry.event)
                self._note_sharing(entry.event)

    def _note_sharing(self, event: Event) -> None:
        if isinstance(event, SharedEvaluated) and event.rounds > self._rounds_shown.get(ALL_SITES, 0):
            self._rounds_shown[ALL_SITES] = event.rounds
            if event.ends_training or event.rounds >= self._rounds or self._pace.is_due():
                means = means_of(load_charter(self._folder / CHARTER_FILE))
                self._show_metrics(ALL_SITES, event.rounds, event.metrics, means)

    def _let_one_leave(self) -> None:
        running = self._running()
        if any(copy.role.is_open("leave") for copy in running):
            return
        for copy in reversed(running):
            if "leave" in copy.record.gates and (copy.role.mode != "federated" or copy is running[-1]):
                copy.role.open("leave")
                return

    def _show_progress(self) -> None:
        """Show the last round of each row, and an earlier one whenever a line is due."""
        for copy in self._copies:
            if copy.role.mode != "federated":
                self._show_round(copy.role.name, [copy.record])
        is_before_join = ALL_SITES not in self._rounds_shown and self._is_on_graph
        if (federated := self._records("federated")) and (is_before_join or not self._settings.shares_metrics):
            self._show_round(WITHOUT_NOISE if self._omits_noise else "federated", federated)

    def _show_round(self, name: str, records: Sequence[Record]) -> None:
        reached = [record.finished.round if record.finished else max(record.curve, default=0) for record in records]
        rounds = min(*reached, self._rounds)
        is_last = rounds == self._rounds or all(record.finished for record in records)
        if rounds > self._rounds_shown.get(name, 0) and (is_last or self._pace.is_due()):
            self._rounds_shown[name] = rounds
            if rounds == self._rounds:  # A peer's last evaluation follows rounds without training.
                metrics = mean_of([record.curve.get(each, {}) for record, each in zip(records, reached, strict=True)])
            else:
                metrics = mean_of([record.curve.get(rounds, {}) for record in records])
            self._show_metrics(name, rounds, metrics, means=list(metrics) if len(records) > 1 else [])

    def _show_metrics(self, name: str, rounds: int, metrics: Mapping[str, float], means: Sequence[str]) -> None:
        figures = "".join(
            f"  {metric} {figure_text(value)}{' (mean)' if metric in means else ''}"
            for metric, value in metrics.items()
            if metric != EXAMPLES
        )
        width = len("local-only-") + max(map(len, self._settings.sites), default=2)
        self._tell(f"{name:<{width}} round {rounds} of {self._rounds}{figures}")
        self._pace.note_line()

    def _running(self) -> list[Copy]:
        return [copy for copy in self._copies if not copy.has_ended]

    def _records(self, mode: Mode) -> list[Record]:
        return [copy.record for copy in self._copies if copy.role.mode == mode]

    def _result_run(self, federation: "LocalFederation") -> Path:
        """Return the run folder of the peer whose model the trial saves."""
        return federation.homes[finishers(self._records("federated"))[0]].run_path

    def _result(
        self, federation: "LocalFederation", last_notes: Mapping[str, list[str]], warnings: list[str]
    ) -> Result:
        charter = load_charter(self._folder / CHARTER_FILE)
        federated = [copy for copy in self._copies if copy.role.mode == "federated"]
        records = self._records("federated")
        runs = {home.config.name: home.run_path for home in federation.homes}
        seconds = {name: record.longest_seconds for name, record in zip(runs, records, strict=True)}
        attendance = attendance_in(runs, seconds, charter.deadlines)
        curves: dict[str, Curve] = {mode: mean_curve(self._records(mode)) for mode in MODES if self._records(mode)}
        curves["federated"] = federated_curve(records, self._rounds)

        alone = {copy.role.site: copy.record for copy in self._copies if copy.role.mode == "local-only"}
        gossip = self._gossip(charter) if charter.averaging.is_graph else None
        lengths = {name: copy.record.round_length for name, copy in zip(runs, federated, strict=True)}
        notes = {
            "graph": [] if gossip is None else gossip.notes(),
            "algorithm": self._algorithm_notes,
            "took part": attendance.took_part,
            "training": attendance.notes,
            "steps": length_notes(lengths, by_site=bool(self._settings.sites)),
            "weighting": weighting_notes(records) if self._settings.weighted and not self._settings.sites else [],
            **last_notes,
        }

        of_peers = {
            name: [
                each
                for each in (*result_warnings(run), *(mistake.line for mistake in mistakes_of(copy.record)))
                if each not in attendance.replaced
            ]
            for (name, run), copy in zip(runs.items(), federated, strict=True)
        }
        return Result(
            curves=curves,
            remarks=self._remarks(),
            largest_update=max(record.largest_update for record in records),
            notes=notes,
            warnings=[*warnings, *attendance.warnings, *each_once(of_peers), *self._warnings_of_other_rows()],
            is_clipping_safe=is_clipping_safe(charter, records, curves["federated"]),
            clip_margin=clip_margin(charter.training.traits),
            gossip=gossip,
            workload=workload_of(
                read_terms(self._folder / CHARTER_FILE), dict(zip(runs, records, strict=True)), self._settings.labels
            ),
            fault=first_fault(dict(zip(runs, records, strict=True))),
            mistakes=list(dict.fromkeys(mistake for record in records for mistake in mistakes_of(record))),
            sites={site: site_rows(alone.get(site), runs[site], charter.training) for site in self._settings.sites},
        )

    def _warnings_of_other_rows(self) -> list[str]:
        """Return one line for each kind of mistake that no federated copy has. It may distort that row."""
        kinds = {OF_PEER, *(mistake.kind for record in self._records("federated") for mistake in record.mistakes)}
        lines = []
        for copy in self._started:
            for mistake in copy.record.mistakes:
                if mistake.kind not in kinds:
                    kinds.add(mistake.kind)
                    lines.append(f"{WITHOUT_NOISE if copy.role.omits_noise else copy.role.name}: {mistake.line}")
        return lines

    def _remarks(self) -> dict[str, str]:
        centralized = self._records("centralized")
        if not centralized or self._is_private:  # Under DP-SGD it has larger batches instead of more steps.
            return {}
        steps = missing_steps(centralized[0], self._records("local-only"))
        return {"centralized": f"only {steps}"} if steps else {}

    def _with_privacy(self, result: Result, without_noise: Sequence[Record], without_dp: Record | None) -> Result:
        """Add the rows without noise and without DP, if there are any, and what they show."""
        if without_noise:
            sites = {
                site: rows.beside(Comparison({WITHOUT_NOISE: federated_curve([without_noise[index]], self._rounds)}))
                for index, (site, rows) in enumerate(result.sites.items())
            }
            curves = {**result.curves, WITHOUT_NOISE: federated_curve(without_noise, self._rounds)}
            result = replace(result, curves=curves, sites=sites)
        if without_dp is not None and "leave" in without_dp.gates:
            remarks = {**result.remarks, WITHOUT_DP: "centralized, not clipped"}
            result = replace(result, curves={**result.curves, WITHOUT_DP: without_dp.curve}, remarks=remarks)
        charter, federated = load_charter(self._folder / CHARTER_FILE), self._records("federated")
        notes = {"privacy": privacy_notes(charter, result, federated, without_dp), **result.notes}
        return replace(result, notes=notes, warnings=[*result.warnings, *bias_warnings(charter, federated, without_dp)])

    def _with_shared(self, result: Result, run: Path) -> Result:
        """Add the metrics over all sites, and let the rows show the models that `training.monitor` has chosen."""
        training = self._settings.training
        shared = shared_metrics_in(run, load_charter(self._folder / CHARTER_FILE))
        best_round = best_round_in(run, training)
        kept: dict[str, dict[str, float]] = {}
        if training.chosen_by is not None:
            kept = {mode: kept_metrics(self._records(mode)) for mode in BASELINES if self._records(mode)}
        if shared is None or best_round is None:
            return replace(result, shared=shared, kept=kept)
        kept["federated"] = {metric: result.last("federated", metric) for metric in result.metrics}
        curve = until(mean_curve(self._records("federated")), max(shared.curves["federated"]))
        return replace(
            result,
            curves={**result.curves, "federated": {best_round: kept["federated"]} | curve},
            kept=kept,
            shared=shared,
            best_round=best_round,
            notes={"best round": best_round_notes(training, best_round), **result.notes},
        )

    def _gossip(self, charter: Charter) -> Gossip:
        labels = self._settings.labels
        ends = [record.finished.round for record in self._records("federated") if record.finished]
        last_round = max([self._rounds, *ends])
        if charter.join_round is not None:  # A group's closing round is no settling, and it may stop early.
            last_round = min(self._rounds, max(ends, default=self._rounds))
        distances: dict[str, dict[int, float]] = {"federated": distances_of(self._records("federated"), last_round)}
        if alone := self._records("local-only"):
            distances["local-only"] = {0: 0.0} | distances_of(alone, self._rounds)
        return Gossip(
            topology=self._settings.terms["averaging"]["topology"],
            graph=overlay_of(charter),
            names=[labels[name] for name in charter.names()],
            distances=distances,
            settling=max(0, last_round - self._rounds),
            join=charter.join_round,
        )


def _preload() -> None:
    """Import what only later steps need, while the script imports its own libraries."""
    preload_peers()
    with without_collection():
        import_module("p2pfl.trial.report")


def _is_sgd(baselines: Sequence[Record]) -> bool:
    return all(record.trains_with_sgd for record in baselines)
