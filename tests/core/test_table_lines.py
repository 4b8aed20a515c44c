"""The one function that lays out tables for terminals."""

from p2pfl.core.text import table_lines


def test_columns_align_by_the_cells_that_a_terminal_gives_each_letter():
    rows = [("city", "n", ""), ("北京市", "1,200", ""), ("  Bonn", "7", "few")]
    assert table_lines(rows, right=[1]) == ["city        n", "北京市  1,200", "  Bonn      7  few"]


def test_a_users_text_is_no_markup_and_stays_on_its_line():
    assert table_lines([("[bold]a[/] :smile:", "b\n\x1b[2J")], gap=3) == ["[bold]a[/] :smile:   b\ufffd\ufffd[2J"]


def test_nothing_is_cut_or_wrapped_in_a_narrow_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setenv("FORCE_COLOR", "1")
    long = "word " * 1000 + "end"
    assert table_lines([(long, long)]) == [f"{long}  {long}"]


def test_no_rows_give_no_lines():
    assert table_lines([]) == []
