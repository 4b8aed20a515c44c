"""Texts that stand for an empty cell, and rows that are not part of the table."""

MISSING = frozenset({"", "NA", "N/A", "NaN", "nan", "NULL", "null", "None"})
"""As pandas, R and SQL write it."""
_WRITTEN = (
    "n/a", "na", "n.a.", "n. a.", "n.a", "nan", "nil", "none", "null", "<na>", "<null>", "(null)", "(blank)", "missing",
    "k.a.", "k. a.", "k.a", "k.A.", "k. A.", "keine Angabe", "-", "--", "---", "\u2013", "\u2014", ".", "?", "\\N",
    "#n/a", "#na", "#nv", "#n/v", "#null!", "#div/0!", "#value!", "#wert!", "#ref!", "#bezug!", "#num!", "#zahl!",
    *(f".{letter}" for letter in "abcdefghijklmnopqrstuvwxyz_"),  # SAS and Stata
    "空", "空值", "无", "无数据", "缺失", "不详", "暂无",
)  # fmt: skip
MARKS = frozenset(form for mark in _WRITTEN for form in (mark, mark.upper(), mark.capitalize())) - MISSING
"""As people and spreadsheets write it. Some may be meant as a value, so a note says where they are."""
ALL_MISSING = MISSING | MARKS

TOTALS = frozenset({
    "total", "totals", "grand total", "sum", "summe", "gesamt", "gesamtsumme", "insgesamt", "somme", "totale", "suma",
    "合计", "总计", "小计", "总和", "gesamtergebnis", "ergebnis", "total général", "total general", "totaal", "合計",
})  # fmt: skip
"""What the last row of a report begins with, in lower case."""
FIGURES = frozenset({"average", "mean", "count", "mittelwert", "durchschnitt", "anzahl", "平均", "平均值"})
"""What other rows begin with, below that with totals."""
