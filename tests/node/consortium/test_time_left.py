"""The time that a running job has left."""

from p2pfl.node.consortium import job_folder
from p2pfl.node.consortium.job_folder import JobFolder, Step


def test_the_time_left_follows_the_pace_and_begins_anew_after_a_restart(tmp_path, monkeypatch):
    folder = JobFolder(tmp_path)

    def left_at(now, done, text="grows trees", total=100):
        monkeypatch.setattr(job_folder.time, "monotonic", lambda: now)
        folder.progress(text, done, total)
        return folder.step.seconds_left

    assert left_at(1000, 0) is None
    assert left_at(1005, 1) is None
    assert left_at(1010, 0, "waiting for bank-b", 0) is None
    assert left_at(1060, 10) == 540
    assert folder.step.time_left() == "about 9 min left"
    assert left_at(2000, 0) is None
    assert left_at(2050, 50) == 50


def test_long_times_are_told_in_hours():
    assert Step("grows trees", 1, 9, 110 * 60).time_left() == "about 110 min left"
    assert Step("grows trees", 1, 9, 170 * 60).time_left() == "about 3 h left"
    assert Step("grows trees", 1, 9).time_left() == ""
    assert Step("grows trees", 9, 9, 0).time_left() == ""
