"""A training as a job. A member's long-running peer drafts, checks and runs every job through the interface `Kind`.

`Training` implements it. A job's terms are its *charter*. With the option `contributions`, the job also measures what
each member's data is worth. Noise protects either one *example* (a row) or a member's whole data, each with a budget.

It runs as `p2pfl peer` would, in a member's folder of its own: the job's folder (`home_of`). The terms are drafted in
`draft`, judged in `verdict`, and checked in `proposal_checks` and `data_check`; `run` trains.
"""

import os
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pfl.core.causes import Cause
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.example_privacy import ORDERS
from p2pfl.core.ledger import RESERVED_FILE
from p2pfl.core.text import quoted
from p2pfl.core.upkeep_config import NoticesConfig
from p2pfl.core.verdict import SAFE_DELTA, Judgment, Verdict
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.round.rules import min_masked
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.starting_point import carried_digest
from p2pfl.node.disk.charter_file import render_charter
from p2pfl.node.disk.config_text import render_config
from p2pfl.node.disk.home import CONFIG_FILE, Home
from p2pfl.node.disk.kept_answers import with_kept_answers
from p2pfl.node.disk.run_files import AVERAGE_FILE, MODEL_FILE, RUN_FOLDER
from p2pfl.node.disk.run_owner import has_finished
from p2pfl.node.disk.store import KEY_MODE, write_atomic
from p2pfl.node.disk.tensor_file import tensors_digest
from p2pfl.node.disk.tracefile import TRACE_FILE
from p2pfl.node.jobs.kind import Family, JobFailed, Kind, data_valuation
from p2pfl.node.jobs.kind_inputs import Job, OwnJob, Request, Runtime, Values
from p2pfl.node.jobs.kind_outputs import Checked, Result, Scope, Summary
from p2pfl.node.jobs.training import ending
from p2pfl.node.jobs.training.contributions import terms as contributions
from p2pfl.node.jobs.training.data_check import data_report, table_of
from p2pfl.node.jobs.training.job_steps import JobSteps
from p2pfl.node.jobs.training.participation import own_figures
from p2pfl.node.jobs.training.proposal_checks import (
    continued_run,
    dropped_bound_warnings,
    earlier_model_warnings,
    full_batch_warnings,
    initial_model_warnings,
    small_weight_warnings,
    start_without_noise,
    verify_files,
)
from p2pfl.node.jobs.training.round_log import begin_log
from p2pfl.node.jobs.training.summary import SCRIPT, summarize
from p2pfl.node.jobs.training.verdict import judge_training
from p2pfl.node.monitoring.advice import result_step
from p2pfl.node.monitoring.status_file import STATUS_FILE, WAITS_FOR_SCRIPT, read_progress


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

    def summary(self, job: Job[Charter]) -> Summary:
        """Return the six lines that a member sees before it approves."""
        terms = job.charter.contributions
        return summarize(job) if terms is None else contributions.with_contributions(summarize(job), job, terms)

    def scope(self, job: Job[Charter]) -> Scope:
        """Return its size, and the columns of its table, or the hash of another task's file, which can read all."""
        charter = job.charter
        table = table_of(job.charter)
        steps = charter.rounds * charter.training.local_steps
        scope = Scope(rounds=charter.rounds, steps=steps, parameters=charter.model.parameters)
        if charter.contributions is not None:
            return replace(scope, needs_person="it tells all members how good this member's data is")
        if charter.task.source == SCRIPT:
            return replace(scope, needs_person="somebody has to run a script for it")
        if charter.task.source not in BUILT_IN:
            # The configuration in the initial model decides what the task builds from `Task.pretrained`.
            configuration = carried_digest(job.files / charter.model.file)
            hashes = (charter.task.sha256, configuration) if configuration else (charter.task.sha256,)
            return replace(scope, tasks=hashes)
        return scope if table is None else replace(scope, columns=(*table.columns, table.target.column))

    def divergences(self, charter: Charter, orders: Sequence[int]) -> Mapping[int, float]:
        """Return the Rényi divergence of each order for one row, from which a data set's privacy budget is charged.

        It covers all steps or sums that the job's epsilon allows, since a restart repeats some. Empty without a bound.
        """
        if judge_training(charter).verdict is not Verdict.BOUNDED:
            return {}
        # Each kind of noise gives a bound of its own, so the lower one holds.
        bounds = []
        if (examples := charter.example_budget) is not None:
            bounds.append(dict(zip(ORDERS, examples.divergences(examples.max_steps), strict=True)))
        if (budget := charter.budget) is not None:
            # One row can reverse a member's update. That doubles the sensitivity, and so quadruples zCDP's rho.
            rho = 4 * budget.rho * budget.max_rounds
            bounds.append({order: order * rho for order in orders})
        return {order: min(bound[order] for bound in bounds) for order in orders}

    def gives_settings_to_task(self, charter: Charter) -> bool:
        """Return whether the task is another than `tabular`."""
        return table_of(charter) is None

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

    def check_terms(self, job: OwnJob[Charter]) -> Checked:
        """Check the files, and the topology for each possible number of members."""
        from p2pfl.gossip.group.feasibility import topology_faults  # noqa: PLC0415
        from p2pfl.node.disk.charter_check import terms_faults  # noqa: PLC0415

        charter = job.charter
        verify_files(job)
        if charter.averaging.topology == "edges" and job.min_members < len(charter.members):
            raise InvalidConfig("averaging.edges names all members, so all must take part; remove min_members")
        for count in range(job.min_members, len(charter.members)):
            if faults := topology_faults(charter.model_copy(update={"members": charter.members[:count]})):
                raise InvalidConfig(f"with {count} members, which min_members allows: {faults[0]}")
        if faults := terms_faults(job.files / RESERVED_FILE, charter):
            raise InvalidConfig(faults[0])
        if charter.contributions is not None:
            contributions.verify(job, charter.contributions)
        warnings = (*small_weight_warnings(charter), *initial_model_warnings(job), *start_without_noise(job))
        return Checked(warnings=(*warnings, *dropped_bound_warnings(job)))

    def check(self, job: OwnJob[Charter]) -> Checked:
        """Check the terms, and read this member's data."""
        of_terms = self.check_terms(job)
        report = data_report(job)
        warnings = (*report.warnings, *full_batch_warnings(job.charter, report.examples), *of_terms.warnings)
        warnings += earlier_model_warnings(job)
        return Checked(report.notes, warnings)

    def verify_members(self, job: OwnJob[Charter]) -> None:
        """With `contributions`, check that subtracting an earlier job's sums from this job's exposes no member."""
        if job.charter.contributions is not None:
            data_valuation().verify_members(job)

    def can_finish(self, job: OwnJob[Charter], remaining: Collection[str]) -> bool:
        """Return whether enough members remain for a sum, or this one has made all rounds."""
        averaging = job.charter.averaging
        fewest = min_masked(averaging.colluders) if averaging.masks == "on" else 2
        return len(remaining) >= fewest or has_finished(job.folder / RUN_FOLDER, job.charter)

    def run(self, job: OwnJob[Charter], runtime: Runtime) -> Result:
        """Train, from the checkpoint if there is one."""
        home = home_of(job)
        charter = job.charter
        if not has_finished(home.run_path, charter):
            runtime.progress(WAITS_FOR_SCRIPT if charter.task.source == SCRIPT else "loading the data")
            from p2pfl.node.jobs.training.run import run_charter  # noqa: PLC0415 - loads torch
            from p2pfl.node.jobs.training.setup import Peer  # noqa: PLC0415 - loads torch

            if charter.contributions is not None:
                data_valuation().estimate(job, home, runtime, charter.contributions.min_rows)
            _carry_best(job, home)
            watch = JobSteps(runtime.progress, charter.rounds).note
            try:
                run_charter(Peer.prepare(home, runtime.transport, runtime.signer), watch, runtime.dropped_out)
            except ending.NoAverage as error:
                error.shared_cause = Cause.MEMBERS
                raise JobFailed(str(error)) from error
        progress = read_progress(home.run_path / STATUS_FILE)
        if not has_finished(home.run_path, charter):
            raise RoundFailed(ending.model_warning(home.run_path) or "the training was stopped")
        if not (average := home.run_path / AVERAGE_FILE).exists():
            raise RoundFailed("no round of the training has given an average")
        result = Result(tensors_digest(average), charter.rounds if progress is None else progress.rounds)
        costs = {"sent": runtime.transport.bytes_out, "seconds": round(time.process_time())}
        return _published(job, result, **costs)

    def digest_of(self, path: Path) -> str:
        """Return the hash of a file's tensors: each member's file has its own metadata."""
        return tensors_digest(path)

    def fetched(
        self, job: OwnJob[Charter], result: Result, signer: Signer | None = None, *, reads_data: bool = True
    ) -> Result:
        """Finish with an average fetched from another member after an absence: evaluate it, and keep the best model."""
        home = home_of(job)
        _carry_best(job, home)
        ending.take_fetched(home, job.files / job.charter.model.file)
        if reads_data:
            from p2pfl.node.jobs.training.best_average import judge_fetched  # noqa: PLC0415 - loads torch

            judge_fetched(home, signer)
        else:
            ending.mark_unjudged(home, "the process for that has failed; compare models with p2pfl evaluate")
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
        measured = [f"on this member's held-out data: {figures}"] if figures else []
        measured += [f"WARNING: {warning}" for warning in ending.result_warnings(run)]
        if job.charter.contributions is not None:
            measured.append(f"each member's share: p2pfl contributions {quoted(job.home.path)} {job.id[:8]}")
        return [*measured, f"next: {result_step(job.charter, quoted(job.home.path))} --job {job.id[:8]}"]


KIND = Training()


def home_of(job: OwnJob[Charter]) -> Home:
    """Write the charter and a `peer.toml` into the folder of a job in force, and return it as a member's folder."""
    path = job.folder / CONFIG_FILE
    config = job.home.config
    seed = 0  # a secret one for each job, whatever the member has set; see `p2pfl.node.disk.seed_file`
    log = config.logging.model_copy(update={"file": Path(config.logging.file).name})
    data = with_kept_answers(job.home.path, job.dataset.data) if job.charter.task.is_tabular_3 else job.dataset.data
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


def _published(job: OwnJob[Charter], result: Result, **costs: float) -> Result:
    """Return a result with the figures for the ledger: this member's count of rounds, and its contribution."""
    run = job.folder / RUN_FOLDER
    result = contributions.published(job, run / TRACE_FILE, result, **costs)
    return replace(result, figures={**result.figures, **own_figures(run, job.member)})


def _carry_best(job: OwnJob[Charter], home: Home) -> None:
    """If this job continues an earlier one, take over that one's best average as the model to beat."""
    if (earlier_run := continued_run(job)) is not None:
        ending.carry_best(earlier_run, home.run_path)
