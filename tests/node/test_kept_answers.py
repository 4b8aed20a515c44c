"""How a member's tables are read is guessed once, kept in its folder, and shown to its operator."""

import hashlib
import json
import shutil
import tomllib

import pytest
from typer.testing import CliRunner

from p2pfl.cli import app
from p2pfl.commands.data import data_app
from p2pfl.core.config import PeerConfig
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import TableTerms
from p2pfl.node.disk.config_text import render_config
from p2pfl.node.disk.home import change_settings, open_home
from p2pfl.node.disk.kept_answers import (
    FOLDER,
    dialects_of,
    notes_on_answers,
    unconfirmed_notes,
    with_confirmed_answers,
    with_kept_answers,
)
from p2pfl.tables.guess import stamp_of
from p2pfl.tables.read_options import options_of
from p2pfl.tables.translate import encode_rows

COMMAS = "x;y\n" + "1,5;a\n" * 20 + "1.234;b\nTotal;\n"
POINTS = COMMAS.replace(",", ".")


@pytest.fixture
def folder(tmp_path):
    path = tmp_path / "bank"
    path.mkdir()
    (path / "peer.toml").write_text(render_config(PeerConfig(name="bank", data={"path": "a.csv"})))
    (path / "a.csv").write_text(COMMAS)
    return path


def answers_in(folder, **more):
    data = with_kept_answers(folder, open_home(folder).data | more)
    return options_of(data).kept[str(folder / "a.csv")]


def misfits_in(folder):
    column = {"kind": "number", "low": 0.0, "high": 2000.0}
    terms = TableTerms.model_validate({"target": {"column": "y", "classes": ["a", "b"]}, "columns": {"x": column}})
    options = options_of(with_kept_answers(folder, open_home(folder).data))
    return [note for note in encode_rows(folder / "a.csv", terms, options).notes if note.kind == "misfit"]


def test_the_answers_stay_until_the_operator_guesses_again(folder):
    assert answers_in(folder).decimal == ","
    (folder / "a.csv").write_text(POINTS + "\n")
    assert answers_in(folder).decimal == ","
    (told,) = notes_on_answers(folder, open_home(folder).data)
    assert "decimal mark: ','" in told
    (warning,) = misfits_in(folder)
    assert "now decimal mark: '.'" in warning
    assert "warning: the file no longer fits" in CliRunner().invoke(data_app, ["reading", str(folder)]).output

    said = CliRunner().invoke(data_app, ["reading", str(folder), "--again"]).output
    assert ("decimal mark: '.'" in said, "warning" in said) == (True, False)
    assert answers_in(folder).decimal == "."


def test_more_rows_of_the_same_kind_are_no_reason_for_a_warning(folder):
    answers_in(folder)
    (folder / "a.csv").write_text(COMMAS.replace("Total", "2,5;a\nTotal"))
    assert not misfits_in(folder)


def test_reading_overrules_the_guess(folder):
    assert answers_in(folder).names == ("x", "y")
    assert answers_in(folder, reading={"delimiter": "|"}).names == ("x;y",)


def test_the_answers_move_with_the_folder_and_reach_a_job_through_its_settings(folder, tmp_path):
    answers = answers_in(folder)
    moved = shutil.move(folder, tmp_path / "moved")
    (moved / "a.csv").write_text(POINTS)
    data = with_kept_answers(moved, open_home(moved).data)
    of_job = tomllib.loads(render_config(PeerConfig(name="bank", data=data)))["data"]
    assert list(options_of(with_kept_answers(tmp_path / "job", of_job)).kept.values()) == [answers]


def test_a_table_that_is_gone_raises_nothing(folder):
    assert with_kept_answers(folder, {"path": str(folder / "gone.csv")}) == {"path": str(folder / "gone.csv")}


def test_damaged_answers_are_not_replaced_silently(folder):
    answers_in(folder)
    next((folder / FOLDER).iterdir()).write_text("{")
    with pytest.raises(InvalidConfig, match="--again"):
        answers_in(folder)
    assert CliRunner().invoke(data_app, ["reading", str(folder), "--again"]).exit_code == 0


def kept_with(folder, **data):
    home = change_settings(open_home(folder), {"data": {"path": "a.csv", **data}})
    return dialects_of(folder, home.data)[0]


def test_another_path_or_option_overlays_the_dialect_and_guesses_nothing(folder):
    answers_in(folder)
    (folder / "b.csv").write_text("title\n" + POINTS.replace(";", "|").replace("y", "z"))
    dialect = kept_with(folder, path="b.csv", reading={"delimiter": "|", "header": 2, "skip": [21]}).dialect()
    assert (dialect.decimal, dialect.names, dialect.no_rows[-1]) == (",", ("x", "z"), {"x": "1.234", "z": "b"})
    assert kept_with(folder).dialect().no_rows == ({"x": "Total"},)


def test_each_dataset_and_table_has_its_own_dialect(folder):
    (folder / "b.csv").write_text(POINTS)
    answers_in(folder)
    home = change_settings(open_home(folder), {"datasets": {"other": {"path": "b.csv", "test_path": "a.csv"}}})
    assert [each.dialect().decimal for each in dialects_of(folder, home.dataset("other").data)] == [".", ","]


def test_without_noise_a_majority_decides(folder):
    (folder / "a.csv").write_text("x;y\n1,5;a\n1.234;b\n")
    kept = kept_with(folder)
    assert (kept.dialect().decimal, kept.dialect(has_noise=False).decimal) == (None, ",")


def test_a_dp_study_uses_a_guess_only_once_it_is_confirmed(folder):
    def state():
        (dialect,) = with_confirmed_answers(folder, folder / "a.csv", options_of({})).kept.values()
        return dialect.decimal, len(unconfirmed_notes(folder, open_home(folder).data))

    answers_in(folder)
    assert state() == (None, 1)
    CliRunner().invoke(data_app, ["reading", str(folder)])
    assert state() == (",", 0)
    assert kept_with(folder, reading={"guess": False}).dialect().decimal is None


def test_setting_up_shows_and_confirms_the_dialect(folder, monkeypatch):
    monkeypatch.chdir(folder)
    assert "decimal mark: ','" in CliRunner().invoke(app, ["init", "new", "--data", "a.csv"]).output
    assert not unconfirmed_notes(folder / "new", open_home(folder / "new").data)


def test_a_record_of_version_1_opens_whole_and_is_recounted_before_a_person_confirms_it(folder):
    (folder / "a.csv").write_text("x;y\n1,5;a\n1.234;b\n")
    answers = {"format": "text", "names": ["x", "y"], "encoding": "utf-8", "text": {"delimiter": ";"}, "decimal": ","}
    answers["stamp"] = stamp_of(folder / "a.csv")
    (folder / FOLDER).mkdir()
    name = hashlib.sha256(b'a.csv\0{"dates":"day-first"}').hexdigest()[:16]
    (folder / FOLDER / f"{name}.json").write_text(json.dumps({"version": 1, "answers": answers}))
    kept = kept_with(folder, reading={"dates": "day-first"})
    assert kept.dialect().model_dump(mode="json", exclude_defaults=True) == answers
    assert not kept.is_confirmed()
    CliRunner().invoke(data_app, ["reading", str(folder)])
    assert (kept.is_confirmed(), kept.dialect().decimal) == (True, None)
