"""How a member's tables are read is guessed once, kept in its folder, and shown to its operator."""

import shutil
import tomllib

import pytest
from typer.testing import CliRunner

from p2pfl.commands.data import data_app
from p2pfl.core.config import PeerConfig
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import TableTerms
from p2pfl.node.disk.config_text import render_config
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.kept_answers import FOLDER, notes_on_answers, with_kept_answers
from p2pfl.tables.read_options import options_of
from p2pfl.tables.translate import encode_rows

COMMAS, POINTS = "x;y\n1,5;a\n1.234;b\nTotal;\n", "x;y\n1.5;a\n1.234;b\nTotal;\n"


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
