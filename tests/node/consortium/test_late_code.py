"""A proposal's terms can arrive before its code, and its proposer decides how long before."""

from p2pfl.core.script_pack import SCRIPT_FILE, ScriptPack
from p2pfl.node.disk.trial_script import Origin, store_script
from tests.node.consortium.sharing import trial_in
from tests.web.browser import Browser


def test_the_page_offers_an_approval_only_beside_the_code(banks, tmp_path):
    trial = trial_in(tmp_path)
    store_script(trial, ScriptPack("train.py", {"train.py": b"fit = print\n"}), Origin(folder=str(tmp_path)))
    job = banks["bank-a"].propose(like=trial, send_script=True, tell=print)
    banks.carry()
    path = banks["bank-b"].job(job.id).terms().files / SCRIPT_FILE
    late = path.rename(tmp_path / "late")
    page = Browser(banks.folders["bank-b"]).enter()
    early = page.ask(f"en/jobs/{job.id}").text
    assert 'value="approve"' not in early
    assert 'value="refuse"' in early
    late.rename(path)
    whole = page.ask(f"en/jobs/{job.id}").text
    assert 'value="approve"' in whole
    assert "fit = print" in whole
