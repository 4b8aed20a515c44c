"""Estimates what a member's data is worth to a training, its *value*, before the training begins. Needs torch.

1. Each member trains a model on its own rows alone.
2. The members compute two masked sums, which show only the totals. The first gives all of them the hash of each model.
   The second adds up the products of all pairs of columns over their held-out rows, from which means and covariances
   follow. The hashes and the products together are the *basis*.
3. Each member draws the same synthetic test set with these means and covariances. Its value is how much better than
   guessing its own model does on that set.

A member notes its progress in its *record*, a file in the job's folder, so that a restart skips what is done.
docs/design/contributions.md gives the reasons for this method.
"""

import hashlib
import json
import math
import os
import secrets
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from p2pfl.core.charter import Charter
from p2pfl.core.errors import RoundFailed
from p2pfl.crypto.suite import suite
from p2pfl.gossip.exact_sum.machine import MAX_STARTS, StudyMachine
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.learning.baselines import Training, alone_models
from p2pfl.learning.task import Data, Task, make_model, read_data
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import assign, flatten, load_model, save_model
from p2pfl.mpc.study import NoAnswer, StudyMember, SumRequest, Sums
from p2pfl.node.disk.federation import open_federation
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.store import KEY_MODE, make_folder, privately, sha256_of, write_atomic
from p2pfl.node.jobs.kind import OwnJob, Runtime
from p2pfl.node.jobs.machine_job import run_machine
from p2pfl.node.jobs.training.contributions.record import BASIS_FILE, FOLDER, MODEL_FILE, note, read_record
from p2pfl.studies.contributions import above_chance, made_up_rows, pooled_products
from p2pfl.studies.job.run import endings_in, keep_ending


def estimate(job: OwnJob[Charter], home: Home, runtime: Runtime, min_rows: int) -> None:
    """Note this member's value in its record, or else why it has none. The training goes on in both cases."""
    record = read_record(job.folder)
    folder = job.folder / FOLDER
    if record.value is not None or record.problem:
        return
    make_folder(folder)
    torch.set_num_threads(1)
    loaded_task = open_federation(home.charter_path).of_member(home.data).task
    task = loaded_task.task
    data = read_data(task, home.data)
    has_trained_alone = bool(record.rows)  # `rows` is the digest of the held-out rows, which `_train_alone` notes last
    if not has_trained_alone:
        _train_alone(job, task, data, runtime)
    try:
        if not (folder / BASIS_FILE).exists():
            _agree_on_basis(job, task, data, runtime, min_rows)
        basis = json.loads((folder / BASIS_FILE).read_bytes())
        note(job.folder, value=value_of(task, folder / MODEL_FILE, basis))
    except (RoundFailed, NoAnswer) as error:
        note(job.folder, problem=str(error))


def value_of(task: Task, model_file: Path, basis: dict[str, object]) -> float:
    """Return the value of a model on the synthetic test set of a basis. Auditors call this, too."""
    inputs, targets = made_up_rows(np.array(basis["products"], float), len(task.classes))
    model = make_model(task)
    load_model(model_file, model)
    with torch.no_grad():
        outputs = model.eval()(torch.from_numpy(inputs)).double().numpy()
    return round(max(0.0, above_chance(outputs, targets)), 6)


def _held_out_digest(data: Data) -> str:
    return hashlib.sha256(data.test.inputs.numpy().tobytes() + data.test.targets.numpy().tobytes()).hexdigest()


def _train_alone(job: OwnJob[Charter], task: Task, data: Data, runtime: Runtime) -> None:
    """Train a model on this member's rows alone; save it, and note its metrics."""
    terms = job.charter.training
    rounds = job.charter.rounds
    model = make_model(task)
    load_model(job.files / job.charter.model.file, model)
    steps = terms.steps_for(len(data.train))
    training = Training(steps, terms.batch_size, terms.clip_norm, secrets.randbits(63), terms.patience or 0)
    trained = flatten(model)
    try:
        for number, after_round in enumerate(alone_models(task, data, flatten(model), rounds, training), 1):
            trained = after_round
            runtime.progress("training alone, to compare", number, rounds)
    except RoundFailed:  # It diverged. The others still need this member's sums, so it keeps the initial model.
        trained = flatten(model)
    assign(model, trained)
    with privately():
        save_model(job.folder / FOLDER / MODEL_FILE, model, {"member": job.member})
    metrics = Trainer(task, data, local_steps=1, batch_size=terms.batch_size, clip_norm=0.0, seed=0).evaluate(trained)
    finite_metrics = {name: value for name, value in metrics.items() if math.isfinite(value)}
    note(job.folder, alone=finite_metrics, rows=_held_out_digest(data))


def _agree_on_basis(job: OwnJob[Charter], task: Task, data: Data, runtime: Runtime, min_rows: int) -> None:
    """Agree with all members on the basis, and write it."""
    charter = job.charter
    folder = job.folder / FOLDER
    earlier_starts = _note_start(job, data)
    inputs = data.test.inputs.double().numpy()
    targets = data.test.targets.numpy()
    model_sha256 = sha256_of(folder / MODEL_FILE, "the own model")
    compute_basis = partial(_basis, job, model_sha256, inputs, targets, len(task.classes))
    own_index = charter.names().index(job.member)
    peer_ids = charter.roster()
    party = Party(
        charter=charter.hash(),
        me=peer_ids[own_index],
        names=dict(zip(peer_ids, charter.names(), strict=True)),
        min_rows=min_rows,
        start=earlier_starts,
        table_bytes=16 * inputs.nbytes,  # only decides whether the sums are computed in a thread
    )
    # The protocol of studies runs any generator of masked sums, and ends when all members agree on what it returns.
    # That answer is stored as an *ending* (`keep_ending`), so that a restarted member has it again (`endings_in`).
    machine = StudyMachine(
        party, suite(charter.security.suite), compute_basis, os.urandom, endings_in(folder), runtime.progress
    )
    runtime.progress("waits for the other members")
    # Use separate connections, because members that are done here already begin to train on the usual ones.
    separate_runtime = replace(runtime, transport=runtime.second_transport or runtime.transport)
    run_machine(job, separate_runtime, machine, lambda ending: keep_ending(folder, ending))
    if machine.agreed is None:
        raise RoundFailed("the members have not agreed on the sum")
    if why := json.loads(machine.agreed.answer).get("no_answer"):
        raise NoAnswer(why)
    write_atomic(folder / BASIS_FILE, machine.agreed.answer, KEY_MODE)


def _note_start(job: OwnJob[Charter], data: Data) -> int:
    """Check that this member may start the sums, perhaps again; note the start, and return how many came before it."""
    record = read_record(job.folder)
    if record.rows != _held_out_digest(data):
        # After a restart, the others could subtract the earlier sum from the new one, and see the changed rows.
        raise RoundFailed("the rows have changed since the job began, and two sums would show the change")
    if record.starts >= MAX_STARTS:
        raise RoundFailed(f"the sum has started {MAX_STARTS} times")
    note(job.folder, starts=record.starts + 1)
    return record.starts


def _basis(
    job: OwnJob[Charter],
    model_sha256: str,
    inputs: NDArray[np.float64],
    targets: NDArray[Any],
    classes: int,
    member: StudyMember,
) -> Sums[bytes]:
    """Compute the basis, and return it as JSON. Each `yield` gives this member's part of a sum, and gets the total.

    `inputs`, [rows, width], and `targets`, [rows], are this member's held-out rows.
    """
    # The hashes come first, and fix the models. Else a member without data could train on the synthetic test set.
    # Each member puts its hash into a row of its own, so the sum has all hashes: uint64 [members, 4].
    own_hash = np.frombuffer(bytes.fromhex(model_sha256), "<u8")
    table = np.zeros((member.members, len(own_hash)), np.uint64)
    table[member.place] = own_hash
    hashes = yield SumRequest("models", table)
    models = {name: row.astype("<u8").tobytes().hex() for name, row in zip(job.charter.names(), hashes, strict=True)}
    try:
        products = yield from pooled_products(member, inputs, targets, classes)
    except NoAnswer as error:  # All members get the same error, so they can agree on it as their answer.
        return json.dumps({"no_answer": str(error)}).encode()
    return json.dumps({"format": 1, "job": job.id, "models": models, "products": products.tolist()}).encode()
