"""Every kind of screen in Chromium: axe-core finds nothing, and nothing is cut on a telephone.

Set P2PFL_SCREENSHOTS to a folder to get a picture of each.
"""

import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest

from p2pfl.studies import Describe, Regression, Survival, rehearse
from p2pfl.web import outcomes
from tests.living import BANKS, PATIENCE, make_consortium
from tests.web.browser import DESCRIBE, HOST, Browser, finish

pytestmark = [pytest.mark.long, pytest.mark.timeout(4 * PATIENCE)]
AXE = "axe-core@4.14.1"
VIOLATIONS = "axe.run().then(found => found.violations.map(each => [each.id, each.nodes.map(node => node.html)[0]]))"
CUT_LABELS = """[...document.querySelectorAll("figure text, figure span")].filter(label => {
    const own = label.getBoundingClientRect(), figure = label.closest("section").getBoundingClientRect();
    return own.width && (own.left < figure.left || own.right > figure.right);
}).map(label => label.textContent)"""
LOOKS = [("en", "light", 1200), ("zh", "dark", 375)]


@pytest.fixture
def axe(tmp_path):
    if (npm := shutil.which("npm")) is None:
        pytest.skip("needs npm, to fetch axe-core")
    subprocess.run([npm, "install", "--ignore-scripts", "--prefix", tmp_path / "npm", AXE], check=True)
    return (tmp_path / "npm/node_modules/axe-core/axe.min.js").read_text("utf-8")


def result_with_all_plots(folders):
    tables = [folder / "loans.csv" for folder in folders.values()]
    studies = [
        Regression(formula="default ~ age + log(income) * region", family="logistic"),
        Survival(time="age", event="default", by="region"),
        Describe(columns=["age", "region"], by="default"),
    ]
    outcome = outcomes.Outcome(figures=[(0.8123, "AUC")])
    for study in studies:
        answer = rehearse(study, tables)
        outcome.tables += [table for table in answer.tables if table.is_shown]
        outcome.plots += answer.plots
        outcome.notes += answer.notes
    return outcome


def connect(browser, page):
    """Let the application answer Chromium's requests, without a server."""

    def answer(route):
        request, address = route.request, urlsplit(route.request.url)
        form = parse_qsl(request.post_data) if request.method == "POST" else None
        with ThreadPoolExecutor(1) as thread:  # this one has Playwright's event loop
            reply = thread.submit(page.ask, f"{address.path}?{address.query}", form).result()
        route.fulfill(status=reply.status, content_type=reply.headers["content-type"], body=reply.text)

    browser.route("**/*", answer)


def test_every_screen_is_accessible_and_fits(browser, axe, tmp_path, monkeypatch):
    folders = make_consortium(tmp_path, BANKS[:3])
    page = Browser(folders["bank-a"]).enter_as("Li Wei", "approver", "proposer")
    done = page.gets(DESCRIBE).approve()
    Browser(folders["bank-c"]).receives(done.id).approve()
    finish([folders[name] for name in ("bank-b", "bank-a", "bank-c")], done.id)
    outcome = result_with_all_plots(folders)
    monkeypatch.setattr(outcomes, "outcome_of", lambda *_, **__: outcome)
    study = page.gets({"kind": "trees", "target": "default"}, note="For the next meeting.")
    vertical = page.gets(
        {"kind": "vertical", "action": "train", "target": "default", "model": "trees"},
        options={"id": ["income", "debt"]},
    )
    screens = {
        "overview": "", "inbox": "inbox", "jobs": "jobs?q=bank", "ledger": "ledger", "kinds": "propose",
        "result": f"jobs/{done.id}", "study": f"jobs/{study.id}", "vertical": f"jobs/{vertical.id}",
        "again": f"again/{done.id}", "error": "jobs/none", "door": "../../used/", "form": "propose/mixed",
    }  # fmt: skip
    connect(browser, page)
    faults = {}

    def inspect(name, width):
        if folder := os.environ.get("P2PFL_SCREENSHOTS"):
            browser.screenshot(path=Path(folder, f"{name}-{width}.png"), full_page=True)
        browser.evaluate("document.querySelectorAll('details').forEach(each => each.open = true)")
        browser.evaluate(axe)
        seen = browser.evaluate(VIOLATIONS) + browser.evaluate(CUT_LABELS)
        if browser.evaluate("document.documentElement.scrollWidth") > width:
            seen.append("too wide")
        if seen:
            faults[name, width] = seen

    for language, scheme, width in LOOKS:
        browser.emulate_media(color_scheme=scheme)
        browser.set_viewport_size({"width": width, "height": 700})
        for name, address in screens.items():
            browser.goto(f"http://{HOST}{page.base}{language}/{address}")
            inspect(name, width)
        browser.select_option("[name=target]", "income")
        browser.check("[name=inputs][value=age]")
        browser.click("button.main")
        browser.locator("[role=alert]").wait_for()
        inspect("form-with-error", width)
        browser.check("[name=member_clusters]")
        browser.click("button.main")
        browser.locator(".verdict").wait_for()
        inspect("form-to-confirm", width)
    assert not faults, "\n".join(map(str, faults.items()))
