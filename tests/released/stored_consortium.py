"""Asks a release's stored consortium what its `answers.json` has recorded, and lets its peers go on.

Each release has stored the jobs of the one before it, and some more. So a question is asked wherever it has an answer.
All functions run in the unpacked folder `consortium`.
"""

import csv
import json
import subprocess
import sys
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import safetensors.numpy

from p2pfl import Consortium
from p2pfl.node.disk.totals_file import totals_content
from tests.released.answers import output

PREDICTING = ("regression", "trees", "scorecard", "training", "noisy-regression", "noisy-training")
EXPORTED = (
    "adapter",
    "exact-diffusion",
    "moments-and-fedavgm",
    "personal-layers",
    "short-rounds",
    "private-script",
    "sent-script",
)
SUMMARY = ("reads", "sends", "others_learn", "noise", "code", "members")


def job_ids():
    return dict(line.split() for line in Path("jobs.txt").read_text().splitlines())


def scores(job, table="new.csv", *options):
    output("predict", "bank-a", table, "--job", job_ids()[job], "--output", f"{job}.csv", *options)
    return [float(row["p(yes)"]) for row in csv.DictReader(Path(f"{job}.csv").read_text("utf-8-sig").splitlines())][:5]


def exported(job, member="bank-b", *options):
    """Return the name and the L1 norm of each exported tensor."""
    output("export", member, f"{job}.safetensors", "--job", job_ids()[job], *options)
    tensors = sorted(safetensors.numpy.load_file(f"{job}.safetensors").items())
    return [[name, float(abs(tensor).sum())] for name, tensor in tensors]


def norms(job, member):
    return [norm for _, norm in exported(job, member)]


def norms_with_totals(job, member):
    """Add the norms of the stored totals. An export has these too, with the shift of `p2pfl.fit` taken out."""
    of_model = norms(job, member)
    handle = Consortium(member).job(job_ids()[job])
    terms, run = handle.terms(), Path(member, "jobs", handle.id, "run")
    stored = safetensors.numpy.load(totals_content(terms.charter, terms.files, run))
    assert safetensors.numpy.load_file(f"{job}.totals.safetensors").keys() == stored.keys()
    return of_model + [float(abs(total).sum()) for _, total in sorted(stored.items())]


def answers_without_peers(recorded):
    """Return today's answers to those questions of `recorded` that need no running peer."""
    jobs, bank = job_ids(), Consortium("bank-a")

    def shown(*words):
        return json.loads(output(*words, "--json"))

    def coefficients():
        return list(bank.job(jobs["regression"]).result().to_pandas("coefficients")["estimate"])

    def spent():
        datasets = shown("privacy", "bank-a")["datasets"]
        return [[each["trainings"], each["studies"]["rho"]] for each in datasets if each["name"] == "recent"]

    def shares():
        return [each["share"] for each in shown("contributions", "bank-a", jobs["training"])["members"].values()]

    def summary_keys():
        summary = shown("jobs", "bank-c", jobs["shared-metrics"])["summary"]
        return [key in summary for key in SUMMARY]

    def series():
        rows = bank.job(jobs["series"]).series_results()
        return [[str(row.state), row.parameters["lr"], row.own["accuracy"]] for row in rows]

    def survey():
        output("export", "bank-b", "values.json", "--job", jobs["survey"])
        return sorted([name, list(values)] for name, values in bank.job(jobs["survey"]).result().items())

    def sent_code():
        code = output("code", "bank-b", jobs["sent-script"], "--all")
        return [line in code for line in ("import p2pfl", "federation.step()")]

    questions = {
        "coefficients": coefficients,
        **{job: partial(scores, job) for job in PREDICTING},
        "shares": shares,
        "spent": spent,
        "personalized": partial(scores, "training", "new.csv", "--finetuned"),
        "the script's model": partial(norms, "script", "bank-b"),
        "the best model and its totals": partial(norms_with_totals, "shared-metrics", "bank-c"),
        "keys of the summary": summary_keys,
        "the ring's model": partial(norms, "own-algorithm", "bank-c"),
        "the series": series,
        "the survey": survey,
        "the sent code": sent_code,
        "own statistics": partial(exported, "own-statistics", "bank-c", "--own-statistics"),
        **{job: partial(exported, job) for job in EXPORTED},
    }
    states = {f"state of {name}": str(bank.job(job).state) for name, job in jobs.items() if name != "half"}
    return states | {question: ask() for question, ask in questions.items() if question in recorded}


@contextmanager
def serving():
    command = [sys.executable, "-m", "p2pfl", "serve"]
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    peers = [subprocess.Popen([*command, f"bank-{letter}"], **quiet) for letter in "abc"]
    try:
        yield
    finally:
        for peer in peers:
            peer.terminate()
        for peer in peers:
            peer.wait()


def answers_with_peers():
    """Let the stopped training go on, propose each stored trial and job again, and score with a partner."""
    jobs = job_ids()
    trace = next(Path("bank-a/jobs").glob(jobs["half"] + "*/**/trace.jsonl"))

    def rounds():
        return trace.read_text().count('"event":"round"')

    wanted = rounds() + 3
    with serving():
        deadline = time.monotonic() + 240
        while rounds() < wanted and time.monotonic() < deadline:
            time.sleep(0.5)
        answers = {"the stopped training goes on": rounds() >= wanted}
        output("refuse", "bank-a", jobs["half"], "--reason", "enough")
        for trial in sorted(Path().glob("*trial")):
            output("propose", "bank-a", "--like", str(trial))
        for job, option, *more in (
            ("adapter", "--like"),
            ("personal-layers", "--continue"),
            ("shared-metrics", "--continue"),
            ("private-script", "--continue", "--epsilon", "1"),
            ("sent-script", "--continue", "--yes"),
        ):
            if job in jobs:
                output("propose", "bank-a", option, jobs[job], *more)
        return answers | {job: scores(job, "applicants.csv") for job in ("vertical-scorecard", "vertical-trees")}
