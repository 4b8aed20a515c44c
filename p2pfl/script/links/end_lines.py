"""Tells a script how its job has ended at this member."""

import sys
from pathlib import Path

from p2pfl.core.terms import TrainingTerms
from p2pfl.node.disk.warnings_file import read_warnings
from p2pfl.node.jobs.training.ending import REJECTED, REJECTED_WITHOUT_BEST, model_warning
from p2pfl.node.jobs.training.own_result import lacks_baseline
from p2pfl.node.jobs.training.participation import participation_in
from p2pfl.node.monitoring.shared_metrics import monitor_lines
from p2pfl.script.links.job_peer import JobPeer
from p2pfl.script.links.peer_process import PeerProcess
from p2pfl.script.warning import show


def tell_of_end(peer: PeerProcess | JobPeer, run: Path, training: TrainingTerms) -> None:
    """Show the warnings about the result, why the job has ended, who took part, and the next step."""
    warning = peer.model_warning() if isinstance(peer, JobPeer) else model_warning(run)
    # A rejection is told as `worse-result`. As a warning that a filter raises, it would halt a series, which all see.
    for rejected in (REJECTED, REJECTED_WITHOUT_BEST):
        warning = warning.replace(f"{rejected}; ", "").removesuffix(rejected).removesuffix("; ")
    if warning:
        show(warning)
    for line in monitor_lines(training, run):
        sys.stderr.write(f"p2pfl.join: {line}\n")
    if training.patience is not None:
        for note in read_warnings(run):  # why the loop has ended early, or a veto has prevented that
            sys.stderr.write(f"p2pfl.join: {note}\n")
    participation = peer.participation() if isinstance(peer, JobPeer) else participation_in(run)
    if participation is not None:
        for line in participation.lines():
            sys.stderr.write(f"p2pfl.join: {line}\n")
        for warning in participation.warnings:
            show(warning)
    if isinstance(peer, JobPeer) and training.rounds and lacks_baseline(run):
        sys.stderr.write(
            "p2pfl.join: to see whether this member has gained, train alone, which overwrites what the script "
            f"saves outside federation.output: {peer.baseline_command()}\n"
        )
