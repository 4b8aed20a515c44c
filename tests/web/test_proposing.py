"""Forms, their confirm step and the approver's view of the terms, in Chromium. The members have no peers."""

# ruff: noqa: F811, RUF001 - fixtures, and what a Chinese keyboard types

import re

import pytest

from p2pfl.node.disk.page_access import Access
from p2pfl.web.language import translate
from tests.living import BANKS, make_consortium, write_loans
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import finish
from tests.web.browser import DESCRIBE
from tests.web.chinese import is_chinese
from tests.web.chromium import chromium, tab  # noqa: F401

A, B, C, D = BANKS


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    banks = Offline(make_consortium(tmp_path_factory.mktemp("banks")))
    for seed, name in enumerate(BANKS, start=10):
        write_loans(banks.folders[name] / "cards.csv", seed)
        banks.add_dataset(name, "cards", "cards.csv")
    (banks.folders[A] / "ages.csv").write_text("age\n" + "".join(f"{age}\n" for age in range(20, 70)))
    banks.add_dataset(A, "ages", "ages.csv")
    jobs = ("craft", "office", "农、林（牧）")
    people = (f"{20 + row % 40},{20_000 + 37 * row},{jobs[row % 3]},{row // 3 % 2}\n" for row in range(300))
    (banks.folders[A] / "people.csv").write_text("age,income,job,default\n" + "".join(people), "utf-8")
    banks.add_dataset(A, "people", "people.csv")
    return banks


@pytest.fixture
def banks(members):
    yield members
    for job in members[A].jobs():  # A member may have only so many open proposals.
        if job.state.is_open:
            members[job.proposer].job(job.id).withdraw()


def propose(banks, job, **keys):
    return banks[A].propose(job, dataset="loans", tell=print, **keys)


def rows(tab, card):
    """Return the unfolded rows of a card of terms, by their labels."""
    labels, values = (tab.locator(f"{card} > dl > {tag}").all_inner_texts() for tag in ("dt", "dd"))
    return dict(zip(labels, values, strict=True))


def follow(tab, link):
    with tab.expect_navigation():
        tab.get_by_role("link", name=link, exact=True).click()


def sign(tab, banks):
    tab.press("Propose and approve")
    banks.carry()
    return banks[A].job(tab.url.rpartition("/")[2])


def test_fewest_members_are_shown_and_an_empty_field_means_all(tab, banks):
    earlier = propose(banks, DESCRIBE, min_members=3).withdraw()
    tab.visit(banks.folders[A], f"en/again/{earlier.id}")
    fewest = tab.get_by_label("Fewest members")
    assert (fewest.is_visible(), fewest.input_value()) == (True, "3")
    fewest.fill("")
    tab.press("Check it")
    assert rows(tab, "#terms")["Fewest members"] == "all who are invited"
    assert rows(tab, ".changes") == {"Fewest members": "3 → all who are invited"}
    assert sign(tab, banks).min_members == 4


def test_a_form_keeps_what_was_typed_for_another_dataset_and_language(tab, banks):
    tab.visit(banks.folders[A], "en/propose/describe?dataset=loans")
    tab.uncheck(f"[name=members][value={D}]")
    for column in ("age", "debt"):
        tab.check(f"[name=columns][value={column}]")
    tab.fill("[name=title]", "Ages")
    tab.fill("[name=note]", "\nFor the\nboard")
    typed = "[...new FormData(document.forms.form)].filter(([key]) => !['once', 'dataset'].includes(key))"
    before = tab.evaluate(typed)
    follow(tab, "ages")
    assert "debt (not in this dataset)" in tab.text()
    assert tab.evaluate(typed) == before
    follow(tab, "中文")
    follow(tab, "cards")
    assert tab.evaluate(typed) == before
    with tab.expect_navigation():
        tab.locator("[name=title]").press("Enter")
    jobs = len(banks[A].jobs())
    follow(tab, "English")
    assert ("Nothing is sent yet" in tab.text(), len(banks[A].jobs())) == (True, jobs)
    job = sign(tab, banks)
    assert (job.invited, job.title, job.datasets[A]) == ((A, B, C), "Ages", "cards")


def test_an_approval_keeps_what_was_typed(tab, banks):
    job = propose(banks, DESCRIBE)
    banks.carry()
    tab.visit(banks.folders[B], f"en/jobs/{job.id}")
    tab.get_by_text("More settings", exact=True).click()
    tab.fill("[name='options.min_rows']", "900")
    for link in ("cards", "中文", "English"):
        follow(tab, link)
    assert B not in banks[B].job(job.id).approved
    tab.press("Approve and sign")
    assert tab.inner_text("#faulty").split("\n")[0] == "Fewest rows behind a number"
    assert tab.inner_text("#fault") == "must be at most 100"
    assert tab.input_value("[name=dataset]") == "cards"


def test_proposer_and_approver_read_the_same_terms_and_the_note_as_it_is_signed(tab, banks):
    note = "Contract\N{NO-BREAK SPACE}4:\n\n  <b>purpose</b>"
    tab.visit(banks.folders[A], "en/propose/describe?dataset=loans")
    tab.check("[name=columns][value=debt]")
    tab.uncheck(f"[name=members][value={D}]")
    tab.fill("[name=title]", "Debts\N{NO-BREAK SPACE}2026")
    tab.fill("[name=note]", note)
    tab.get_by_text("More settings", exact=True).click()
    tab.fill("[name=where]", "age >= 40")
    tab.press("Check it")
    expected = {
        "Title": "Debts\N{NO-BREAK SPACE}2026",
        "Note for the others not checked": note,
        "Invited members": f"{A}, {B}, {C}",
        "Fewest members": "all who are invited",
        "Only rows where": "age >= 40",
        "Columns": "debt",
    }
    assert rows(tab, "#terms") == expected
    job = sign(tab, banks)
    assert job.note == note
    assert note in tab.text()
    tab.visit(banks.folders[B], f"en/jobs/{job.id}")
    assert rows(tab, "#terms") == expected
    assert "\N{REPLACEMENT CHARACTER}" not in tab.content()


def test_approvers_see_how_a_job_that_is_proposed_again_differs(tab, banks):
    earlier = propose(banks, DESCRIBE | {"where": "age > 400"}).withdraw()
    tab.visit(banks.folders[A], f"en/again/{earlier.id}")
    tab.uncheck(f"[name=members][value={D}]")
    follow(tab, "cards")
    tab.press("Check it")
    assert "no row of cards meets this" in tab.inner_text("#faulty")
    assert all(tab.locator(f"[name={key}]").first.is_visible() for key in ("where", "columns", "epsilon", "title"))
    tab.fill("[name=where]", "age > 40")
    tab.press("Check it")
    job = sign(tab, banks)
    assert job.title.endswith("where age > 40")
    tab.visit(banks.folders[B], f"en/jobs/{job.id}?dataset=loans")
    assert tab.inner_text(".changes h2") == f"It proposes job {earlier.id[:8]} again"
    changes = {"Left out": D, f"Dataset of {A}": "loans → cards", "Only rows where": "age > 400 → age > 40"}
    assert rows(tab, ".changes").items() >= changes.items()


def test_a_fee_is_shown_and_a_continuation_says_that_it_ends(tab, banks):
    earlier = propose(banks, {"target": "default", "contributions": {"fee": 250.0}, "training": {"rounds": 5}})
    banks.carry()
    tab.visit(banks.folders[B], f"en/jobs/{earlier.id}")
    assert rows(tab, "#terms")["Fee of each member"] == "250"
    finish(banks, earlier)
    tab.visit(banks.folders[A], f"en/continue/{earlier.id}")
    assert "nobody pays or earns anything" in tab.text()
    tab.get_by_label("Further rounds").fill("7")
    follow(tab, "cards")
    tab.press("Check it")
    changes = rows(tab, ".changes")
    assert (changes["Fee of each member"], changes["Rounds"]) == ("250 → not set", "5 → 7")
    job = sign(tab, banks)
    tab.visit(banks.folders[B], f"en/jobs/{job.id}")
    assert rows(tab, ".changes") == changes
    assert changes[f"Dataset of {A}"] == "loans → cards"
    assert not re.search(r"[a-z][._][a-z]|=", str(changes))
    assert "Rounds: 7 in place of 60" in tab.text()
    assert "data has changed" not in tab.text()


def test_a_default_training_says_that_it_has_dp_and_what_turning_it_off_risks(tab, banks):
    tab.visit(banks.folders[A], "en/propose/training?dataset=loans")
    tab.select_option("[name=target]", "default")
    tab.press("Check it")
    assert rows(tab, "#terms")["Privacy budget (epsilon)"] == "3"
    assert "if you turn DP off by setting “Privacy budget (epsilon)” to none, other members can" in tab.text()
    follow(tab, "中文")
    tab.get_by_text("其他全部设置").click()
    assert not re.search("[a-z]+ [a-z]+", tab.text())
    tab.set_viewport_size({"width": 360, "height": 700})
    assert tab.evaluate("document.documentElement.scrollWidth") <= 360


@pytest.mark.parametrize(
    ("kind", "label", "error"),
    [
        ("crosstab", "Two columns", "choose at least 2"),
        ("balance", "Column with the weights", "choose one, or fill in “Job with a propensity model”"),
        ("training", "Fewest members", "with 2 members, each would learn the others' updates from the average"),
    ],
    ids=["crosstab", "balance", "training"],
)
def test_an_error_stands_at_its_field_also_for_a_mere_proposer(tab, banks, kind, label, error):
    folder = banks.folders[A]
    tab.visit(folder, f"en/propose/{kind}?dataset=loans", Access(folder).add_person("li", ["proposer"]))
    tab.check("[name=columns][value=age]")
    if kind != "crosstab":
        tab.locator("select").first.select_option("default")
    tab.get_by_text("More settings", exact=True).click()
    tab.fill("[name=min_members]", "2" if kind == "training" else "")
    tab.press("Check it")
    assert f"{label}: {error}" in tab.inner_text("[role=alert]")
    marked = tab.inner_text("#faulty")
    assert (marked.startswith(label), error in marked) == (True, True)
    assert tab.is_checked("[name=columns][value=age]")


def check(tab, banks, kind, fields, language="en"):
    """Fill in a new form on the dataset `people`, and send it."""
    tab.visit(banks.folders[A], f"{language}/propose/{kind}?dataset=people")
    tab.locator("form summary").click()
    for key, value in fields.items():
        field = tab.locator(f"[name={key}]")
        if isinstance(value, list):
            for each in value:
                tab.check(f"[name={key}][value={each}]")
        elif field.evaluate("each => each.matches('select')"):
            field.select_option(value)
        else:
            field.fill(value)
    tab.press(translate(language, "Check it"))


def marked(tab):
    return set(tab.locator("[aria-invalid]").evaluate_all("all => all.map(each => each.name)"))


BY_AGE = {"inputs": ["age"]}
SLIPS = {
    "filter": ("describe", {"where": "job == 'Craft'"}, "where", "'job' has no value 'Craft', but craft"),
    "filter of a ticked column": ("describe", {"columns": ["job"], "where": "job > 1"}, "where", "must hold numbers"),
    "number": ("regression", BY_AGE | {"target": "income"}, "family", "choose “a number” under “This column holds”"),
    "few numbers": ("meta", {"target": "age", "inputs": ["job"]}, "family", "choose “a number” under"),
    "classes": ("regression", BY_AGE | {"target": "job"}, "family", "choose “one of several classes” under"),
    "text": ("regression", BY_AGE | {"target": "job", "family": "linear"}, "family", "“one of several classes”"),
    "time as event": ("survival", {"time": "age", "event": "age"}, "event", "this column is the time"),
    "number as event": ("survival", {"time": "age", "event": "income"}, "event", "choose one with classes"),
    "groups": ("describe", {"by": "income"}, "by", "too many different values to form groups"),
    "no input": ("regression", {"target": "default", "inputs": ["default"]}, "inputs", "choose at least one more"),
}


@pytest.mark.parametrize(("kind", "fields", "key", "error"), SLIPS.values(), ids=SLIPS)
def test_only_the_field_at_fault_is_marked(tab, banks, kind, fields, key, error):
    check(tab, banks, kind, fields)
    assert marked(tab) == {key}
    assert error in tab.inner_text("#fault")
    follow(tab, "中文")
    tab.press(translate("zh", "Check it"))
    assert marked(tab) == {key}
    assert is_chinese(tab.inner_text("#fault")), tab.inner_text("#fault")


def test_what_a_chinese_keyboard_types_is_signed_in_plain_signs(tab, banks):
    typed = {
        "columns": ["income"],
        "where": "（job == “craft” or job ＝ ‘农、林（牧）’） and age ＞ ４０",
        "levels": "job ＝ craft，office，农、林（牧）\n\nage = " + "、".join(map(str, range(20, 60))),
    }
    check(tab, banks, "describe", typed, "zh")
    assert marked(tab) == set()
    follow(tab, "English")
    study = sign(tab, banks).terms().charter.study
    assert study.where == "(job == 'craft' or job = '农、林（牧）') and age > 40"
    assert (study.levels["job"], len(study.levels["age"])) == (("craft", "office", "农、林（牧）"), 40)


def test_back_returns_to_the_corrected_form(tab, banks):
    check(tab, banks, "describe", {"columns": ["income"], "where": "age >", "title": "Ages"})
    tab.fill("[name=where]", "age > 40")
    tab.press("Check it")
    assert "Nothing is sent yet" in tab.text()
    tab.go_back()
    assert (tab.input_value("[name=where]"), tab.input_value("[name=title]")) == ("age > 40", "Ages")
    assert tab.is_checked("[name=columns][value=income]")
    assert marked(tab) == set()
    tab.press("Check it")
    assert sign(tab, banks).title == "Ages"
