"""Puts the ledger and its audit into lines of text for the command line.

The *ledger* is a consortium's log of signed entries: members propose a job, approve it, start it, sign its final terms
(its *charter*), and say how it ended. An *audit* checks a file that one member has exported and signed (*sealed*).

The lines hold other members' texts, so print them through `printable`.
"""

from collections.abc import Sequence

from p2pfl.commands.text.jobs import fact_lines, in_quotes
from p2pfl.commands.text.verdict import verdict_lines
from p2pfl.core.ledger import Approve, Content, End, Entry, Propose, Refuse, Sign, Start, Withdraw
from p2pfl.core.text import counted, datasets_text, rounded_up, time_text
from p2pfl.crypto.charter.comparison_code import comparison_code
from p2pfl.gossip.consortium.costs import is_noisy_study
from p2pfl.gossip.consortium.endings import named_cause
from p2pfl.gossip.consortium.results import ReportedModels
from p2pfl.gossip.consortium.status import job_status
from p2pfl.node.consortium.audit import Audit
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.jobs.kind import Family, approved_person, family_of
from p2pfl.node.jobs.training.participation import Count, counts_text


def entry_lines(file: LedgerFile, entries: Sequence[Entry]) -> list[str]:
    """Return a line for each entry, in the order in which this member got them. Times are their authors' claims."""
    width = max((len(entry.author) for entry in entries), default=0)
    charter = file.charter
    people = file.people()  # by entry, the person at this member who decided it
    lines = []
    for entry in entries:
        job = file.ledger.job(entry.job)
        is_of_noisy_study = job is not None and is_noisy_study(job, entry.author)
        approval = None if job is None else job.first(Approve, entry.author)
        has_persons = approval is not None and approved_person(approval) is not None
        action = _action(entry.body.content, is_of_noisy_study=is_of_noisy_study, has_persons=has_persons)
        line = f"{time_text(entry.body.at)}  job {entry.job[:8]}  {entry.author:{width}}  {action}"
        lines.append(f"{line} (decided by {people[entry.id]})" if entry.id in people else line)
    for job_id in dict.fromkeys(entry.job for entry in entries if isinstance(entry.body.content, End)):
        if agreement := _agreement(file, job_id):
            lines.append(f"job {job_id[:8]}: {agreement}")
    last = f"{charter.name}, version {charter.version}, has the fingerprint {comparison_code(charter)}"
    return [*(lines or ["no entries yet"]), last]


def _agreement(file: LedgerFile, job_id: str) -> str:
    """Say whether the members of a training agree, if their results have different hashes; else return no text."""
    job = file.ledger.job(job_id)
    if job is None or job.proposal is None or family_of(job.proposal.kind) is not Family.TRAINING:
        return ""
    participants = job_status(file.ledger, job, file.me).participants
    members = () if participants is None else participants.members.keys()
    results = {name: end.result for name, end in job.firsts(End).items() if name in members and end.result}
    if len(set(results.values())) < 2:
        return ""
    if warning := ReportedModels.of(job, members).warning:
        return f"WARNING: {warning}"
    return f"the models of {', '.join(sorted(results))} agree within averaging.tolerance, as they state"


def _action(content: Content, *, is_of_noisy_study: bool, has_persons: bool) -> str:
    """Return what the author of an entry does with it, such as "starts it with 3 members"."""
    match content:
        case Propose():
            return f"proposes {content.kind} to {', '.join(content.invited)}: {in_quotes(content.title)}"
        case Approve():
            by_policy = f", by policy {content.policy}" if content.policy else ""
            return f"approves with the dataset {content.dataset}{by_policy}"
        case Refuse() | Withdraw():
            verb = "refuses" if isinstance(content, Refuse) else "withdraws it"
            return f"{verb}: {in_quotes(content.reason)}" if content.reason else verb
        case Start():
            return f"starts it with {len(content.approvals)} members"
        case Sign():
            cost = _privacy_cost(content, names_unit=not is_of_noisy_study, has_persons=has_persons)
            return f"signs the charter {content.charter[:12]}{cost}"
        case End():
            if (cause := named_cause(content)) is not None:  # why the job has failed
                return f"ends: {content.outcome}, with the cause {cause}"
            return f"ends: {content.outcome}" + (f", with the result {content.result[:12]}" if content.result else "")


def _privacy_cost(sign: Sign, *, names_unit: bool, has_persons: bool) -> str:
    """Return the budget of differential privacy that a job spends, such as ", at epsilon 1 for each row".

    The unit is what the noise protects. For a study with noise it is left out, because it may be a row or a person, and
    the ledger does not say which.
    """
    words = {"example": "person" if has_persons else "row"}
    text = ""
    for unit, epsilon in sign.cost.items():
        text += f", at epsilon {rounded_up(epsilon)}"
        if names_unit:
            text += f" for each {words.get(unit, unit)}"
    return text


def audit_lines(audit: Audit) -> list[str]:
    """Return what a file proves. It is a whole ledger, or a *passport*: the entries of one job."""
    what = "ledger" if audit.job is None else "provenance record"
    lines = [f"a {what} of {audit.consortium}, sealed by {audit.sealed_by}; all hashes and signatures are valid"]
    lines += [f"version {number}: {', '.join(names)}" for number, names in audit.members.items()]
    if audit.job is None or audit.summary is None:
        lines += _ledger_lines(audit)
    else:
        lines += [f"job {audit.job['id'][:8]}: {audit.job['kind']}: {in_quotes(audit.job['title'])}"]
        if audit.job["note"]:
            lines.append(f"its proposer notes: {in_quotes(audit.job['note'])}")
        lines += fact_lines([each._replace(label=each.label.replace("takes part", "signed")) for each in audit.facts])
        if audit.judgment is not None:
            lines += verdict_lines(audit.judgment)
        lines.append(f"approved and signed by {', '.join(f'{name} ({how})' for name, how in audit.approvals.items())}")
        if audit.consents is not None:
            given = " ".join(f"--consent {consent}" for consent in audit.consents)
            lines.append(f"{audit.sealed_by} says that it gave {given or 'no --consent'}")
        lines.append(datasets_text(audit.datasets))
        # Each member ends a job with the hash of its result. `named_by` are those that have the same one.
        lines.append(f"the result {audit.job['result'][:12]} is named by {', '.join(audit.named_by)}")
        if audit.rounds:
            counts = counts_text({name: Count(**count) for name, count in audit.rounds.items()})
            lines.append(f"took part, as each states of itself: {counts}")
        if family_of(audit.job["kind"]) is Family.TRAINING and (
            silent := sorted(audit.approvals.keys() - audit.rounds.keys())
        ):
            lines.append(f"this file does not show whether the model has any data of {', '.join(silent)}")
        lines += [f"{name}: {text}" for name, text in audit.files.items()]
    lines += [f"WARNING: {text}" for text in audit.warnings]
    lines += [f"note: {text}" for text in audit.notes] + [f"FINDING: {text}" for text in audit.findings]
    lines += [
        f"ask a member whether version {number} has the fingerprint {code}" for number, code in audit.codes.items()
    ]
    if audit.job is None:
        lines.append("only a second member's copy shows that the newest entries are all here")
    else:
        lines.append(
            "a provenance record shows who approved which settings and who named the result, not how it was computed"
        )
    return [*lines, "NOT VERIFIED" if audit.findings else "verified"]


def _ledger_lines(audit: Audit) -> list[str]:
    """Return how many entries and jobs a whole ledger has, and which people decided."""
    lines = []
    states = ", ".join(f"{count} {state}" for state, count in sorted(audit.jobs.items()))
    counts = f"{audit.entries} entries about {counted(sum(audit.jobs.values()), 'job')}"
    lines.append(f"{counts}: {states}" if states else counts)
    for each in audit.people:
        lines.append(f"job {each['job'][:8]}: {each['type']}: by {each['person']}, says {audit.sealed_by}")
    return lines
