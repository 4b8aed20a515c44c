"""Two jobs of a script with different members can show one member's update."""

import pytest

from p2pfl.node.consortium.peer_state import PeerState
from p2pfl.node.upkeep.notice_monitor import NoticeMonitor
from p2pfl.web.language import reword
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import finish, trial_in


@pytest.mark.parametrize("has_noise", [False, True])
def test_approvers_are_warned_and_who_is_left_out_is_notified_once(tmp_path, has_noise):
    banks = Offline(make_consortium(tmp_path, BANKS[:4]))
    trial = trial_in(tmp_path, epsilon=3.0 if has_noise else "none", training={"rounds": 10})
    first = finish(banks, banks["bank-a"].propose(like=trial, tell=print))

    def again(**keys):
        job = banks["bank-a"].propose(like=trial, tell=print, **keys)
        banks.carry()
        said = []
        banks["bank-b"].job(job.id).approve(tell=said.append)
        file = banks["bank-d"].file
        news = NoticeMonitor(file).news(file.home, PeerState(), 0)
        job.withdraw()
        return "".join(line for line in said if first.id[:8] in line), [each.event for each in news].count("left_out")

    assert again() == ("", 0)
    warning, notices = again(members=BANKS[:3])
    if has_noise:
        assert (warning, notices) == ("", 0)
        return
    assert "own update of bank-d;" in warning
    assert "model" not in reword("zh", warning)
    assert notices == 1
    assert again(members=BANKS[:3]) == (warning, 0)
    assert "without a member" in again(min_members=3)[0]
