"""The `Kind` of a training, with a member's checks of the proposal and of its own dataset.

The job runs as `p2pfl peer` would, with the job's folder as its home. The report on the dataset may quote cells, so
only the member's own operator sees it.
"""

import json
import math
import os
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.causes import Cause, caused_by
from p2pfl.core.charter import Charter
from p2pfl.core.code_text import is_read_as_utf8
from p2pfl.core.config import DatasetLimits
from p2pfl.core.errors import HOW_MANY, InvalidConfig, RoundFailed
from p2pfl.core.example_privacy import ORDERS
from p2pfl.core.imports import without_collection
from p2pfl.core.ledger import RESERVED_FILE, SERIES_FILE, TERMS_FILE
from p2pfl.core.table_terms import TableTerms
from p2pfl.core.terms import LOW_PROTECTION, AveragingTerms
from p2pfl.core.text import counted, quoted
from p2pfl.core.upkeep_config import NoticesConfig
from p2pfl.core.verdict import SAFE_DELTA, SAFE_EPSILON, Judgment, Verdict
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.consortium.results import AGREED
from p2pfl.gossip.round.rules import MIN_MASKED, min_masked
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.starting_point import carried_digest
from p2pfl.node.charter import averages
from p2pfl.node.charter.noise_terms import few_rows_notes
from p2pfl.node.charter.weighting import LEAST_WEIGHT, count_fault, weight_warnings
from p2pfl.node.disk.charter_file import code_files, files_of, render_charter
from p2pfl.node.disk.config_text import render_config
from p2pfl.node.disk.dataset import PERSON, Dataset, with_person
from p2pfl.node.disk.home import CONFIG_FILE, Home
from p2pfl.node.disk.inputs_file import inputs_of
from p2pfl.node.disk.kept_answers import unconfirmed_notes, with_kept_answers
from p2pfl.node.disk.own_figures import note_figures
from p2pfl.node.disk.own_statistics import export_option
from p2pfl.node.disk.run_files import AVERAGE_FILE, FIRST_LAYERS_FILE, MODEL_FILE, RUN_FOLDER
from p2pfl.node.disk.run_owner import has_finished
from p2pfl.node.disk.shared_values import TOTALS, final_evaluation
from p2pfl.node.disk.store import KEY_MODE, sha256_of, write_atomic
from p2pfl.node.disk.table_warnings import keep_table_warnings
from p2pfl.node.disk.tensor_file import tensors_digest, tensors_in
from p2pfl.node.disk.tracefile import TRACE_FILE
from p2pfl.node.disk.training_starts import Starts
from p2pfl.node.disk.warnings_file import add_warning, read_warnings
from p2pfl.node.jobs.carried_script import package_warnings
from p2pfl.node.jobs.kind import (
    Checked,
    EarlierJob,
    Fact,
    Family,
    Job,
    JobFailed,
    Kind,
    OwnJob,
    Request,
    Result,
    Runtime,
    Scope,
    Summary,
    Values,
    data_valuation,
)
from p2pfl.node.jobs.training import ending, personal_layers
from p2pfl.node.jobs.training.contributions import terms as contributions
from p2pfl.node.jobs.training.footprint import room_warnings
from p2pfl.node.jobs.training.job_shared import check_sharing, newcomer_warnings, unchecked_warning, update_warnings
from p2pfl.node.jobs.training.job_steps import JobSteps
from p2pfl.node.jobs.training.participation import own_figures
from p2pfl.node.jobs.training.round_log import begin_log
from p2pfl.node.jobs.training.settled_model import agrees_with_result
from p2pfl.node.jobs.training.star_price import graph_warnings
from p2pfl.node.jobs.training.summary import summarize, training_facts
from p2pfl.node.jobs.training.unfinished import average_rounds, trained_rounds
from p2pfl.node.jobs.training.verdict import (
    has_local_bound,
    has_several_groups,
    is_unbounded,
    judge_training,
    missing_bound,
    unprotected_persons,
)
from p2pfl.node.monitoring.advice import result_step
from p2pfl.node.monitoring.shared_metrics import evaluation_lines
from p2pfl.node.monitoring.status_file import STATUS_FILE, WAITS_FOR_SCRIPT, read_progress
from p2pfl.tables.notes import Note

SHOWN_FAULTS = 3
WIDER_RANGE = "correct them, or have the job proposed again with a wider range"
HELD_OUT = 5
"""Without a `test_path`, one row in so many is held out."""


class Training(Kind[Charter]):
    """The kind of job in which members train one model together. `Kind` says when each method is called."""

    family = Family.TRAINING
    charter_type = Charter
    can_continue = True
    # Never the model's own file, which can have a member's unsent update and its personal tensors.
    shared_result = f"{RUN_FOLDER}/{AVERAGE_FILE}"

    def draft(self, request: Request) -> tuple[str, Values]:
        """Draft the terms, and write the initial model and the task's file."""
        from p2pfl.node.jobs.training.draft import draft_training  # noqa: PLC0415 - loads torch

        return draft_training(request)

    def draft_again(self, request: Request, earlier: Job[Charter]) -> tuple[str, Values]:
        """Keep the task, the table's terms and the initial model."""
        from p2pfl.node.jobs.training.draft_again import draft_training_again  # noqa: PLC0415 - loads torch

        return draft_training_again(request, earlier)

    def name_of(self, charter: Charter) -> str:  # noqa: ARG002
        """Return `training`."""
        return "training"

    def judge(self, charter: Charter, min_members: int) -> Judgment:  # noqa: ARG002
        """Return the verdict. `check` refuses a training whose masks need more members than it may have."""
        return judge_training(charter)

    def judge_here(self, job: Job[Charter]) -> Judgment:
        """Return the verdict, with the unit that DP-SGD protects at this member."""
        return judge_training(job.charter, has_persons=job.person is not None)

    def person(self, charter: Charter, dataset: Dataset) -> str | None:
        """Return the dataset's column of persons, if the training can sample them."""
        return dataset.person_column() if charter.can_sample_persons else None

    def summary(self, job: Job[Charter]) -> Summary:
        return summarize(job)

    def facts(self, job: Job[Charter]) -> list[Fact]:
        return [fact for fact in training_facts(job) if fact.label]

    def scope(self, job: Job[Charter]) -> Scope:
        """Return its size, and the columns of its table, or the hashes of its own code, which can read all."""
        charter = job.charter
        table = _table_of(job.charter)
        steps = charter.rounds * charter.training.most_steps
        scope = Scope(rounds=charter.rounds, steps=steps, parameters=charter.model.parameters)
        if charter.contributions is not None:
            return replace(scope, needs_person="it tells all members how good this member's data is")
        if charter.is_script:
            return replace(scope, needs_person="somebody has to run a script for it")
        if hashes := tuple(code_files(charter).values()):
            # The configuration in the initial model decides what the task builds from `Task.pretrained`.
            configuration = carried_digest(job.files / charter.model.file)
            return replace(scope, tasks=(*hashes, configuration) if configuration else hashes)
        return scope if table is None else replace(scope, columns=(*table.columns, table.target.column))

    def divergences(self, charter: Charter, orders: Sequence[int], limits: DatasetLimits) -> Mapping[int, float]:
        """Return the Rényi divergence of each order for one row or person, which a dataset's account is charged.

        It covers all steps or sums that the job's epsilon allows, since a restart repeats some. Empty without a bound.
        An order is absent if it has none, as are the high orders under `training.steps_max`.
        """
        if judge_training(charter).verdict is not Verdict.BOUNDED:
            return {}
        # Each kind of noise gives a bound of its own, so the lower one holds.
        bounds = []
        protects_unit = charter.can_sample_persons or not isinstance(limits.person, str)
        if (examples := charter.example_budget) is not None and has_local_bound(charter) and protects_unit:
            bounds.append(dict(zip(ORDERS, examples.divergences(examples.max_steps), strict=True)))
        if (budget := charter.budget) is not None and charter.averaging.colluders >= limits.colluders:
            rho = budget.row_rho
            bounds.append({order: order * rho for order in orders})
        lowest = {order: min((bound[order] for bound in bounds), default=math.inf) for order in orders}
        return {order: divergence for order, divergence in lowest.items() if math.isfinite(divergence)}

    def gives_settings_to_task(self, charter: Charter) -> bool:
        """Return whether the task is another than `tabular`."""
        return _table_of(charter) is None

    def cost(self, charter: Charter) -> Mapping[str, float]:
        """Return the epsilon of all rounds, by what the noise protects: `member` or `example`.

        It is computed for a delta of at most `SAFE_DELTA`. Otherwise a job could look cheaper by raising its delta.
        """
        budget = charter.budget
        examples = charter.example_budget
        cost = {}
        if budget is not None:
            budget = replace(budget, delta=min(SAFE_DELTA, budget.delta))
            cost["member"] = budget.spent(charter.rounds * budget.rho) if charter.rounds else 0.0
        if examples is not None:
            # Restarts repeat steps until the job's own budget is spent, so all allowed steps are charged. Charters
            # without `privacy.examples.rate` keep their earlier cost, which is that of the planned steps.
            steps = examples.max_steps if charter.hides_examples else charter.rounds * examples.steps
            cost["example"] = replace(examples, delta=min(SAFE_DELTA, examples.delta)).spent(steps)
        return cost

    def colluders(self, charter: Charter) -> int:
        """Return how many members may lie together. More than so many must confirm a fetched model.

        It is at least 1 whatever the charter says, or a single member could hand out a false model.
        """
        return max(1, charter.averaging.colluders)

    def neighbors(self, job: OwnJob[Charter]) -> Collection[str]:
        """See `Kind`. On a graph, a result that is not common is this member's own average."""
        peers = averages.neighbors(job.charter, job.member)
        return [member.name for member in job.charter.members if member.peer_id in peers]

    def check_terms(self, job: OwnJob[Charter]) -> Checked:
        """Check the files, and the topology for each possible number of members."""
        from p2pfl.gossip.group.feasibility import topology_faults  # noqa: PLC0415
        from p2pfl.node.disk.charter_check import terms_faults  # noqa: PLC0415

        charter = job.charter
        _verify_files(job)
        inputs_of(charter, job.files)  # refuses an invalid list, and one that DP forbids
        _verify_series(job)
        if charter.averaging.topology == "edges" and job.min_members < len(charter.members):
            raise InvalidConfig("averaging.edges names all members, so all must take part; remove min_members")
        for count in range(job.min_members, len(charter.members)):
            if faults := topology_faults(charter.model_copy(update={"members": charter.members[:count]})):
                raise _too_few_or_many(job, f"with {count} members, which min_members allows: {faults[0]}")
        if faults := terms_faults(job.files / RESERVED_FILE, charter, may_run_code=True):
            raise _too_few_or_many(job, faults[0]) if topology_faults(charter) else InvalidConfig(faults[0])
        if charter.contributions is not None:
            contributions.verify(job, charter.contributions)
        warnings = _terms_warnings(job, may_run_code=True)
        # In the signed approval, the unit outlasts restarts, backups and changes of `peer.toml`.
        return Checked(warnings=warnings, conditions={} if job.person is None else {PERSON: job.person})

    def check(self, job: OwnJob[Charter]) -> Checked:
        """Check the terms, and read this member's data."""
        job = replace(job, earlier=cache(job.earlier))  # Several checks go through all earlier jobs.
        of_terms = self.check_terms(job)
        report = _data_report(job)
        warnings = (*report.warnings, *_full_batch_warnings(job.charter, report.examples), *of_terms.warnings)
        warnings += _inherited_warnings(job)
        warnings += weight_warnings(job.charter.averaging, report.examples)
        return Checked(report.notes, warnings, of_terms.conditions)

    def verify_rows(self, job: OwnJob[Charter]) -> None:
        """Check the table before the first round. Under DP no row may decide how a job ends, so the job only warns."""
        table = _table_of(job.charter)
        has_begun = (job.folder / RUN_FOLDER).exists()
        if table is not None and job.charter.task.is_tabular_3 and job.charter.privacy is None and not has_begun:
            with caused_by(Cause.TABLE):
                _translated_report(job, table)

    def verify_members(self, job: OwnJob[Charter]) -> None:
        """With `contributions`, check that subtracting an earlier job's sums from this job's exposes no member."""
        if job.charter.contributions is not None:
            data_valuation().verify_members(job)

    def can_finish(self, job: OwnJob[Charter], remaining: Collection[str]) -> bool:
        """Return whether enough members remain for a sum, or this one has made all rounds."""
        averaging = job.charter.averaging
        fewest = min_masked(averaging.colluders) if averaging.masks == "on" else 2
        shared = job.charter.shared
        has_totals = (job.folder / RUN_FOLDER / TOTALS).exists()
        if job.charter.is_evaluation or (shared is not None and shared.sums_statistics and not has_totals):
            fewest = len(job.charter.members)  # An exact sum needs all.
        if job.charter.sums_need_all:
            fewest = len(job.charter.members)
        return len(remaining) >= fewest or has_finished(job.folder / RUN_FOLDER, job.charter)

    def run(self, job: OwnJob[Charter], runtime: Runtime) -> Result:
        """Train, from the checkpoint if there is one."""
        home = home_of(job)
        charter = job.charter
        if not has_finished(home.run_path, charter):
            if charter.averaging.has_low_protection:
                raise JobFailed(f"{LOW_PROTECTION}; {_step_to_new_job(job)}")
            runtime.progress(WAITS_FOR_SCRIPT if charter.is_script else "loading the data")
            with without_collection():
                from p2pfl.gossip.group.events import JoinFailed  # noqa: PLC0415 - only a run needs it
                from p2pfl.gossip.sharing.machine import NotEvaluated  # noqa: PLC0415 - only a run needs it
                from p2pfl.node.jobs.training.run import run_charter  # noqa: PLC0415 - loads torch
                from p2pfl.node.jobs.training.setup import Peer  # noqa: PLC0415 - loads torch

            if charter.contributions is not None:
                data_valuation().estimate(job, home, runtime, charter.contributions.min_rows)
            _carry_over(job, home, runtime.signer)
            watch = JobSteps(runtime.progress, charter.rounds).note
            try:
                peer = Peer.prepare(home, runtime.transport, runtime.signer, watch=watch)
                keep_table_warnings(job.folder, peer.notes)
                if charter.task.is_tabular_3 and charter.privacy is not None:
                    keep_table_warnings(job.folder, unconfirmed_notes(job.home.path, job.dataset.data))
                run_charter(peer, watch, runtime.dropped_out, Starts(job.home.path, job.id, job.dataset.limits))
            except (ending.NoAverage, NotEvaluated, JoinFailed) as error:
                error.shared_cause = Cause.MEMBERS
                raise JobFailed(str(error)) from error
        progress = read_progress(home.run_path / STATUS_FILE)
        if not has_finished(home.run_path, charter):
            raise RoundFailed(ending.model_warning(home.run_path) or "the training was stopped")
        if not (average := home.run_path / AVERAGE_FILE).exists():
            raise RoundFailed("no round of the training has given an average")
        result = Result(tensors_digest(average), charter.rounds if progress is None else progress.rounds)
        costs = {"sent": runtime.transport.bytes_out, "seconds": round(time.process_time())}
        result = _published(job, result, **costs)
        if not charter.averaging.is_graph or progress is None:
            return result
        return replace(result, figures={**result.figures, AGREED: float(progress.agreed)})

    def max_result_bytes(self, job: OwnJob[Charter]) -> int:
        """Allow for the initial model's file with its metadata, and for tensors that it has in a smaller type."""
        model = job.charter.model
        return super().max_result_bytes(job) + (job.files / model.file).stat().st_size + 4 * model.parameters

    def digest_of(self, path: Path) -> str:
        """Return the hash of a file's tensors: each member's file has its own metadata."""
        return tensors_digest(path)

    def fetched(
        self, job: OwnJob[Charter], result: Result, signer: Signer | None = None, *, reads_data: bool = True
    ) -> Result:
        """Finish with an average fetched from another member after an absence: judge it beside the best model."""
        home = home_of(job)
        _carry_over(job, home, signer, with_layers=reads_data)
        ending.take_fetched(home, job.files / job.charter.model.file)
        if reads_data:
            from p2pfl.node.jobs.training.best_average import check_fetched  # noqa: PLC0415 - loads torch

            if job.charter.training.traits.shares_a_part and (layers := personal_layers.last_layers(home, signer)):
                personal_layers.put_layers(job.charter, layers, home.run_path / MODEL_FILE)
            check_fetched(home, signer)
        else:
            ending.mark_unchecked(home, "the process for that has failed; compare models with p2pfl evaluate")
        ending.end_trace_of_fetched(home, result.rounds)
        begin_log(home.run_path, job.charter, job.member)  # so that the others' counts show
        return _published(job, result)

    def result(self, job: OwnJob[Charter]) -> Any:
        """Return the trained `torch.nn.Module`, in evaluation mode."""
        return self.model_in(job, job.folder / RUN_FOLDER / MODEL_FILE)

    def model_in(self, job: OwnJob[Charter], path: Path) -> Any:
        """Return the job's `torch.nn.Module` with the weights in a file, in evaluation mode."""
        from p2pfl.learning.task import make_model  # noqa: PLC0415 - loads torch
        from p2pfl.learning.vector import load_model  # noqa: PLC0415 - loads torch
        from p2pfl.node.disk.federation import open_federation  # noqa: PLC0415 - loads torch

        home = home_of(job)
        model = make_model(open_federation(home.charter_path).of_member(home.data).task.task)
        load_model(path, model)
        return model.eval()

    def describe(self, job: OwnJob[Charter]) -> list[str]:
        """Return the model's metrics on this member's held-out data, warnings about its data, and where it is."""
        run = job.folder / RUN_FOLDER
        progress = read_progress(run / STATUS_FILE)
        metrics = progress.metrics if progress is not None and progress.outcome == "done" else {}
        figures = "  ".join(f"{name} {value:.4g}" for name, value in metrics.items() if value is not None)
        measured = [f"WARNING: {warning}" for warning in read_warnings(run)]
        measured += evaluation_lines(job.charter, final_evaluation(run))
        if figures:
            measured.append(f"on this member's held-out data: {figures}")
        if job.charter.contributions is not None:
            measured.append(f"each member's share: p2pfl contributions {quoted(job.home.path)} {job.id[:8]}")
        step = result_step(job.charter, quoted(job.home.path))
        return [*measured, f"next: {step} --job {job.id[:8]}{export_option(run)}"]


KIND = Training()


def home_of(job: OwnJob[Charter]) -> Home:
    """Write the charter and a `peer.toml` into the folder of a job in force, and return it as a member's folder."""
    path = job.folder / CONFIG_FILE
    config = job.home.config
    seed = 0  # a secret one for each job, whatever the member has set; see `p2pfl.node.disk.seed_file`
    log = config.logging.model_copy(update={"file": Path(config.logging.file).name})
    if job.charter.contributions is not None:
        log = log.model_copy(update={"trace_bytes": max(log.trace_bytes, contributions.trace_bytes(job.charter))})
    data = _task_settings(job)
    if job.charter.task.is_tabular_3:
        data = with_kept_answers(job.home.path, data, has_noise=job.charter.privacy is not None)
    values = {
        "charter": f"files/{RESERVED_FILE}",
        "next": "",
        "run": RUN_FOLDER,
        "seed": seed,
        "logging": log,
        "identity": os.path.relpath(job.home.identity_path, job.folder),
        "announce": (),
        "mdns": False,
        "datasets": {},
        "approve": (),
        "notices": NoticesConfig(),  # their URLs may be secret
        "data": data,
    }
    job_config = config.model_copy(update=values)
    texts = {job.files / RESERVED_FILE: render_charter(job.charter), path: render_config(job_config)}
    for target, text in texts.items():
        if not target.exists() or target.read_bytes() != text.encode():
            write_atomic(target, text.encode(), KEY_MODE)
    return Home(job.folder, job_config, run=job.folder / RUN_FOLDER)


def _task_settings(job: OwnJob[Charter]) -> dict[str, Any]:
    """Return the dataset's settings as the job's task gets them."""
    reads_person = job.charter.task.is_tabular_3 or job.charter.is_private_script
    return with_person(job.dataset.data, job.person) if reads_person else job.dataset.data


def _published(job: OwnJob[Charter], result: Result, **costs: float) -> Result:
    """Return a result with the figures for the ledger: this member's count of rounds, and its contribution."""
    run = job.folder / RUN_FOLDER
    result = contributions.published(job, run / TRACE_FILE, result, **costs)
    return replace(result, figures={**result.figures, **own_figures(run, job.member)})


def _carry_over(job: OwnJob[Charter], home: Home, signer: Signer | None, *, with_layers: bool = True) -> None:
    """If this job continues another, take over the personal layers, and the best average as the model to beat."""
    if job.continues is None or job.charter.is_evaluation:
        return
    run = home.run_path
    note_figures(run, continues=True)
    if personal_layers.checkpoint_round(run) or (run / FIRST_LAYERS_FILE).exists():
        return
    origin = personal_layers.origin_of(job)
    if origin.warning:
        add_warning(run, origin.warning)
    if (earlier_run := _continued_run(job)) is not None:
        # The best model has personal layers too.
        ending.carry_best(earlier_run, run, job.charter, with_model=not origin.warning)
    if with_layers and origin.job is not None:
        personal_layers.carry_layers(job, home_of(origin.job), signer)


def _too_few_or_many(job: Job[Charter], fault: str) -> InvalidConfig:
    """Return the error for a fault of the topology. A form has no field for the masks, so its text names none."""
    brief = ""
    if job.charter.averaging.masks == "on" and job.min_members < MIN_MASKED:
        problem = f"with {job.min_members} members, each would learn the others' updates from the average"
        brief = f"{problem}; it needs {MIN_MASKED - job.min_members} more"
    return InvalidConfig(fault, settings=HOW_MANY, brief=brief)


def _verify_series(job: Job[Charter]) -> None:
    """Refuse a series whose sums could differ by one member."""
    charter = job.charter
    if charter.series is not None and job.min_members < len(charter.members):
        raise InvalidConfig(
            "all jobs of a series have the same members; remove min_members",
            settings=("min_members",),
            brief="all jobs of a series have the same members; leave it empty",
        )
    if charter.sums_need_all and (charter.averaging.is_graph or has_several_groups(charter)):
        raise InvalidConfig(
            f"a series without DP, or above epsilon {SAFE_EPSILON:g} in total, needs all members in one sum; propose "
            f"it with --topology groups --set averaging.group_size={charter.size}, or with a low --epsilon"
        )


def _step_to_new_job(job: OwnJob[Charter]) -> str:
    """Return the proposal that goes on from where a job stands."""
    propose = f"p2pfl propose {quoted(job.home.path)}"
    if trained_rounds(job.folder / RUN_FOLDER, job.charter.task.all_member_rounds):
        return f"to go on from its last model, run {propose} --continue {job.id[:8]} --unfinished"
    return f"run {propose} --like {job.id[:8]}"


def _verify_files(job: Job[Charter]) -> None:
    """Check that the proposal has the charter's files and no other: a task could import one that nobody has read."""
    hashes = files_of(job.charter)
    # The part of a broken transfer remains if somebody has copied that file here. No proposed file has such a name.
    names = {path.name for path in job.files.iterdir() if path.is_file() and not path.match(".*.part")} - {TERMS_FILE}
    expected = {*hashes} if job.charter.series is None else {*hashes, SERIES_FILE}
    if differing := names ^ expected:
        raise InvalidConfig(f"the proposal's files are not those that its settings name: {min(differing)}; refuse it")
    for name, sha256 in hashes.items():
        if sha256_of(job.files / name, "a file of the proposal") != sha256:
            raise InvalidConfig(f"the proposal's file {name} is not the one that its settings name; refuse it")
    for name in code_files(job.charter):
        if not is_read_as_utf8((job.files / name).read_bytes()):
            raise InvalidConfig(
                f"{name}: Python would not read it as UTF-8, so it may run other code than people see; its proposer "
                "must save it as UTF-8, with LF or CRLF, and without a line that names another coding"
            )


def warnings_without_data(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Return the warnings of an approval's check that need neither this member's rows nor the job's code."""
    job = replace(job, earlier=cache(job.earlier))
    return (*_terms_warnings(job, may_run_code=False), *_inherited_warnings(job))


def _terms_warnings(job: OwnJob[Charter], *, may_run_code: bool) -> tuple[str, ...]:
    charter = job.charter
    return (
        *package_warnings(job),
        *_small_weight_warnings(charter),
        *_initial_model_warnings(job),
        *start_without_noise(job),
        *(dropped_bound_warnings(job) if may_run_code or charter.task.source in BUILT_IN else ()),
        *unprotected_persons(charter, job.dataset),
        *graph_warnings(charter),
        *check_sharing(job),
        *update_warnings(job),
        *newcomer_warnings(job),
        *room_warnings(charter, job.files),
    )


def _inherited_warnings(job: OwnJob[Charter]) -> tuple[str, ...]:
    return tuple(filter(None, (*_earlier_model_warnings(job), personal_layers.origin_of(job).warning)))


def _full_batch_warnings(charter: Charter, examples: int) -> tuple[str, ...]:
    """Warn if one batch has all of this member's `examples`, in a training without noise."""
    if charter.privacy is not None or charter.training.batch_size < examples or not examples:
        return ()
    return (
        f"a batch has all {examples} training examples of this member, so its update has no randomness: two such "
        "jobs from one model, with and without this member, reveal its first update; a lower training.batch_size "
        "prevents that",
    )


def _small_weight_warnings(charter: Charter) -> tuple[str, ...]:
    """Warn if the least weight of a member, `alpha_min`, is below its default. A sum then hides an update poorly."""
    averaging = charter.averaging
    if averaging.weights != "samples" or averaging.alpha_min >= AveragingTerms().alpha_min:
        return ()
    origin = ""
    if averaging.alpha_min == LEAST_WEIGHT:
        origin = f"--weighted sets this minimum instead of the default {AveragingTerms().alpha_min:g}; "
    return (
        f"other members' weights may be as small as {averaging.alpha_min:g}, so a sum may nearly equal this "
        f"member's update; {origin}a higher averaging.alpha_min prevents that",
    )


def dropped_bound_warnings(job: Job[Charter]) -> tuple[str, ...]:
    """Warn if the terms switch off the norm bound that the task has by default.

    This imports a task's file, to see whether it is a loop. A policy gets here only if it lists that file's hash.
    """
    charter = job.charter
    if not is_unbounded(charter) or charter.is_script:
        return ()
    if charter.task.source not in BUILT_IN:
        from p2pfl.learning.task import LoopTask, load_agreed_task  # noqa: PLC0415 - loads torch

        if isinstance(load_agreed_task(charter, job.files).task, LoopTask):
            return ()
    return (missing_bound(charter),)


def _continued_job(job: OwnJob[Charter]) -> EarlierJob | None:
    """Return the job that this one continues; None if it continues none, or this member does not know it."""
    if job.continues is None:
        return None
    return next((each for each in job.earlier() if each.id == job.continues), None)


def _continued_run(job: OwnJob[Charter]) -> Path | None:
    """Return this member's run folder of the job that this one continues; None if there is no such job."""
    earlier = _continued_job(job)
    return None if earlier is None else earlier.folder / RUN_FOLDER


def _earlier_model_warnings(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Repeat the warning that this member got about the final model of the continued job, if it got one."""
    if job.continues is None or (earlier_run := _continued_run(job)) is None:
        return ()
    warning = ending.model_warning(earlier_run)
    return (f"it begins with the last average of job {job.continues[:8]}, where {warning}",) if warning else ()


def _initial_model_warnings(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Warn if the initial model may not be the continued job's result, or if it goes to members outside that job."""
    if job.continues is None:
        return ()
    earlier = _continued_job(job)
    job_id = job.continues[:8]
    if earlier is None or not (average := earlier.folder / RUN_FOLDER / AVERAGE_FILE).exists():
        return (unchecked_warning(job.continues, "model and totals" if job.charter.shared_statistics else "model"),)
    averaged_names = tensors_in(average).keys()  # The initial model may have further tensors, which are not compared.
    initial = job.files / job.charter.model.file
    initial_digest = tensors_digest(initial, averaged_names)
    warnings: tuple[str, ...] = ()
    # The others may have finished a job that this member has left.
    if earlier.result is None or initial_digest == tensors_digest(average) != earlier.result:
        own = f"this member's last average, after {counted(average_rounds(average.parent), 'round')}"
        if initial_digest == tensors_digest(average):
            warnings = (f"job {job_id} is unfinished, and the initial model is {own}",)
        else:
            warnings = (
                f"job {job_id} is unfinished, and the initial model is not {own}; {job.proposer} may have stopped in "
                "another round or group, which this member cannot check",
            )
        if _may_be_on_graph(earlier):
            warnings += (
                f"all invited members see {job.proposer}'s last average, which on a graph may be of only three "
                "members, and so shows more of their updates",
            )
    elif initial_digest != earlier.result and not agrees_with_result(initial, earlier.folder):
        return (f"the initial model is not this member's result of job {job_id}",)
    earlier_members = earlier.datasets.keys()
    newcomers = ", ".join(name for name in job.charter.names() if name not in earlier_members)
    if not newcomers:
        return warnings
    return (*warnings, f"{newcomers} took no part in job {job_id}, and with this proposal gets its model")


def _may_be_on_graph(earlier: EarlierJob) -> bool:
    try:
        terms = json.loads((earlier.folder / "files" / TERMS_FILE).read_bytes())["terms"]
        return bool(terms["averaging"]["topology"] != "groups")
    except OSError, ValueError, KeyError, TypeError:
        return True


def start_without_noise(job: OwnJob[Charter]) -> tuple[str, ...]:
    """Warn if a job with differential privacy goes back to one without it, whose model its epsilon does not cover."""
    if job.continues is None or job.charter.privacy is None:
        return ()
    earlier = _continued_job(job)
    if earlier is None:
        return ()
    try:
        has_noise = "privacy" in json.loads((earlier.folder / "files" / TERMS_FILE).read_bytes())["terms"]
    except OSError, ValueError, KeyError, TypeError:
        return (f"the settings of job {earlier.id[:8]} are not here, so its model may have had no DP",)
    plain = next((each.id for each in job.continued() if each.charter.privacy is None), "") if has_noise else earlier.id
    if not plain:
        return ()
    return (f"the model of job {plain[:8]} had no DP, and this job's epsilon does not cover what it shows",)


class _DataReport(NamedTuple):
    """How a dataset fits a training.

    Attributes:
        examples: how many the member trains on, or how many persons; 0 if the task does not tell.
        notes: how the data was read.
        warnings: what may spoil the model, such as numbers that were clipped or may have another unit.
    """

    examples: int
    notes: tuple[str, ...]
    warnings: tuple[str, ...] = ()


def _table_of(charter: Charter) -> TableTerms | None:
    """Return the terms of a training's table if p2pfl's own code reads it; else None."""
    return charter.task.table if charter.task.source == "tabular" else None


def _data_report(job: OwnJob[Charter]) -> _DataReport:
    """Read this member's data. That runs a task's file, if the job has one.

    Raises:
        InvalidConfig: the data does not fit.
    """
    charter = job.charter
    if charter.is_script:
        return _DataReport(0, tuple(_private_script_notes(job)))
    table = _table_of(charter)
    if table is None:
        report = _task_report(job)
    elif charter.task.is_tabular_3:
        report = _translated_report(job, table)
    else:
        report = _checked_report(job, table)
    _verify_enough_examples(job, report)
    _verify_weight(job, report)
    return report


def _verify_weight(job: OwnJob[Charter], report: _DataReport) -> None:
    """Refuse a dataset for which the peer would find no weight. A count that noise hides is cut off instead."""
    if job.charter.averaging.weights == "equal" or job.charter.hides_examples:
        return
    if fault := count_fault(job.charter.averaging, _exact_examples(job, report)):
        raise InvalidConfig(fault)


def _exact_examples(job: OwnJob[Charter], report: _DataReport) -> int:
    # The report on a table only estimates how many rows are held out, so there the task must count the examples.
    return report.examples if _table_of(job.charter) is None else _task_report(job).examples


def _verify_enough_examples(job: OwnJob[Charter], report: _DataReport) -> None:
    """Refuse a dataset that is smaller than the job's noise for single examples assumes, if it has such noise."""
    privacy = job.charter.privacy
    if privacy is None or privacy.examples is None or privacy.examples.samples_min is None:
        return
    samples_min = privacy.examples.samples_min
    examples = _exact_examples(job, report)
    if 0 < examples < samples_min:
        raise InvalidConfig(
            f"the dataset {job.dataset.name} has {examples} training examples, fewer than "
            f"privacy.examples.samples_min = {samples_min}, so DP-SGD would not protect them; refuse the job"
        )


def _task_report(job: OwnJob[Charter]) -> _DataReport:
    """Let the task's own code read the dataset."""
    from p2pfl.learning.loading.members import task_of_member  # noqa: PLC0415 - loads torch
    from p2pfl.learning.task import load_agreed_task, read_data  # noqa: PLC0415 - loads torch

    charter = job.charter
    dataset = job.dataset
    task = task_of_member(load_agreed_task(charter, job.files).task, charter, dataset.data)
    data = read_data(task, _task_settings(job))
    examples = data.count()
    notes = [f"the dataset {dataset.name} has {examples} training examples", *few_rows_notes(charter, examples)]
    if not examples:  # A task with its own training loop need not say how many examples it has.
        notes = [f"the task has opened the dataset {dataset.name}"]
    if keys := dataset.task_keys():
        notes.append(f"the task gets these keys of the dataset, which limit nothing: {', '.join(keys)}")
    warnings = tuple(note for note in data.notes if isinstance(note, Note) and note.is_warning)
    return _DataReport(examples, tuple(notes), warnings)


def _translated_report(job: OwnJob[Charter], table: TableTerms) -> _DataReport:
    """Read a table as version 3 of `tabular` does: a cell that does not fit gives a note, a whole column an error."""
    from p2pfl.node.disk.kept_answers import notes_on_answers, with_kept_answers  # noqa: PLC0415
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415
    from p2pfl.tables.stops import verify_settled  # noqa: PLC0415
    from p2pfl.tables.translate import encode_rows  # noqa: PLC0415

    dataset = job.dataset
    # The "kept answers" are stored decisions on how to read the file, such as which line is its header.
    has_noise = job.charter.privacy is not None
    options = options_of(with_kept_answers(job.home.path, dataset.data, has_noise=has_noise))
    notes = [*notes_on_answers(job.home.path, dataset.data, has_noise=has_noise)]
    training_path = dataset.table_path()
    test_path = _test_path(job)
    try:
        translated = encode_rows(training_path, table, options, person=job.person)
        rows = len(translated.targets)
        notes += translated.notes
        if test_path is not None:
            notes += [note.after(test_path.name) for note in encode_rows(test_path, table, options).notes]
        verify_settled(training_path, notes, options)
    except InvalidConfig as error:
        error.settings += ("dataset",)
        raise error.at(f"the dataset {dataset.name} does not fit the job") from error
    warnings = [str(note) for note in notes if note.is_warning]
    if not rows:
        warnings.append(f"no row has a usable {table.target.column}, so this member adds nothing to the model")
    verb = "fits" if rows else "does not fit"
    fits = f"the dataset {dataset.name} {verb}: {training_path}, {rows} rows"
    read = (f"read: {note}" for note in notes if not note.is_warning)
    count = rows if translated.persons is None else len(np.unique(translated.persons))
    lines = (
        fits,
        *_unit_notes(job, count),
        *read,
        *few_rows_notes(job.charter, count, "rows" if job.person is None else "persons"),
    )
    return _DataReport(_training_rows(job, count), lines, tuple(warnings))


def _private_script_notes(job: OwnJob[Charter]) -> tuple[str, ...]:
    if not job.charter.is_private_script:
        return ()
    if job.charter.is_evaluation:
        return (
            "before the job begins, p2pfl run SCRIPT --config FOLDER --alone says at no cost whether your model would "
            "give only its loss, and why",
            f"the dataset {job.dataset.name} is charged, so give federation.private or the callback rows of it as "
            "held_out=",
        )
    persons = "" if job.person is None else f", with the ids of {job.person} as persons="
    return (
        f"the dataset {job.dataset.name} is charged, so give that to federation.private or to your trainer{persons}; "
        "DP-SGD needs PyTorch in one process",
    )


def _unit_notes(job: OwnJob[Charter], count: int) -> tuple[str, ...]:
    """Say how a training samples the `count` persons of this member, if it has any."""
    if job.person is None:
        return ()
    return (f"the column {job.person} names {count} persons; epsilon holds for each person, and all weigh the same",)


def _checked_report(job: OwnJob[Charter], table: TableTerms) -> _DataReport:
    """Read a table as versions 1 and 2 of `tabular` do: a cell that does not fit is an error."""
    training_path = job.dataset.table_path()
    rows, notes = _check_file(job, table, training_path)
    if (test_path := _test_path(job)) is not None:
        _, test_notes = _check_file(job, table, test_path)
        notes += test_notes
    fits = f"the dataset {job.dataset.name} fits: {training_path}, {rows} rows"
    read = (f"read: {note}" for note in notes if not note.is_warning)
    return _DataReport(_training_rows(job, rows), (fits, *read), tuple(note for note in notes if note.is_warning))


def _check_file(job: OwnJob[Charter], table: TableTerms, path: Path) -> tuple[int, list[Note]]:
    """Return a file's number of rows, and notes on how it was read. Raise `InvalidConfig` if it does not fit."""
    from p2pfl.tables.check import check_table  # noqa: PLC0415 - loads Arrow
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415

    checked = check_table(path, table, options_of(job.dataset.data), with_inputs=False)
    if faults := checked.problems:
        # Show several at once. A job's terms cannot be edited, so each fault found later may cost a new proposal.
        shown = ". Also: ".join(
            f"{fault.problem}; {WIDER_RANGE}" if fault.needs_wider_range else fault.line
            for fault in faults[:SHOWN_FAULTS]
        )
        more = f" (and {len(faults) - SHOWN_FAULTS} more)" if len(faults) > SHOWN_FAULTS else ""
        raise InvalidConfig(f"the dataset {job.dataset.name} does not fit the job: {shown}{more}")
    return checked.rows, [*checked.notes, *(warning for profile in checked.profiles for warning in profile.warnings)]


def _test_path(job: OwnJob[Charter]) -> Path | None:
    """Return the dataset's separate file of held-out rows, if it has one."""
    test_path = job.dataset.data.get("test_path")
    return None if test_path is None else Path(test_path)


def _training_rows(job: OwnJob[Charter], rows: int) -> int:
    """Return about how many of the `rows` in the training file are trained on, and not held out."""
    return rows - rows // HELD_OUT if _test_path(job) is None else rows
