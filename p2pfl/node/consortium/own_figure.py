"""A finished training's main metric at this member, for lists of jobs."""

from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.views import JobView
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.jobs.kind import Family, family_of
from p2pfl.node.jobs.training.own_result import main_figure
from p2pfl.node.monitoring.status_file import STATUS_FILE, read_progress


def own_figure(home: Home, view: JobView) -> str:
    """Return a text such as `dice 0.7912`; empty for other jobs, and if the model was not evaluated here."""
    if family_of(view.kind) is not Family.TRAINING or view.state is not State.DONE:
        return ""
    run = JobFolder.of(home, view.id).path / RUN_FOLDER
    progress = read_progress(run / STATUS_FILE)
    return main_figure(run, progress.metrics) if progress is not None and progress.outcome == "done" else ""
