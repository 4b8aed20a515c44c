"""One made-up table in many ordinary forms, and every path by which a job reads a table."""

import csv
import datetime
import decimal
import gzip
import io

import numpy as np
import openpyxl
import pandas as pd

from p2pfl import studies
from p2pfl.core.errors import InvalidConfig
from p2pfl.studies.files import read_rows
from p2pfl.studies.levels import listing
from p2pfl.studies.noisy.files import read_noisy
from p2pfl.studies.rows import NUMBER
from p2pfl.tables.answers import DP_LEAD
from p2pfl.tables.draft import draft_table, draft_terms
from p2pfl.tables.guess import guess_answers
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.tables.table import read_table, target_column
from p2pfl.tables.translate import encode_rows

ROWS = 100
_random = np.random.RandomState(1)
LOANS = pd.DataFrame(
    {
        "city": _random.choice(["München", "Orléans", "Bern"], ROWS),
        "default": _random.choice(["no", "yes"], ROWS),
        "age": _random.randint(18, 80, ROWS),
        "income": _random.randint(9000, 99000, ROWS),
        "rate": _random.randint(100, 1500, ROWS) / 100,
        "balance": _random.randint(-400000, 900000, ROWS) / 100,
        "opened": [datetime.date(2012, 1, 1) + datetime.timedelta(int(day)) for day in _random.randint(0, 4000, ROWS)],
        "branch": _random.choice(["01", "02", "07", "11"], ROWS),
        "note": _random.choice(["", "called", "paid, late"], ROWS),
    }
)


def changed(**functions):
    return LOANS.assign(**{name: LOANS[name].map(function) for name, function in functions.items()})


def text(table=LOANS, encoding="utf-8", **options):
    return table.to_csv(index=False, **options).encode(encoding)


def european(**functions):
    return text(changed(**functions), sep=";", decimal=",")


def german(form):
    return lambda number: format(number, form).translate(str.maketrans(".,", ",."))


def dates(form):
    return text(changed(opened=form.format))


def answers(no, yes):
    return changed(default={"no": no, "yes": yes}.get)


def workbook(table=LOANS, titles=(), epoch=None, **formats):
    book = openpyxl.Workbook()
    book.epoch = epoch or book.epoch
    for row in [*titles, list(table), *table.to_numpy().tolist()]:
        book.active.append(row)
    for name, form in formats.items():
        for cell in list(book.active.columns)[list(table).index(name)]:
            cell.number_format = form
    file = io.BytesIO()
    book.save(file)
    return file.getvalue()


_HEADER, _BODY = text().split(b"\n", 1)
FORMS = {
    "plain.csv": text,
    "bom-crlf.csv": lambda: text(encoding="utf-8-sig", lineterminator="\r\n"),
    "tabs.csv": lambda: text(sep="\t"),
    "gzip.csv.gz": lambda: gzip.compress(text()),
    "all-quoted.csv": lambda: text(quoting=csv.QUOTE_ALL),
    "semicolon-comma.csv": european,
    "german-thousands.csv": lambda: european(income=german(","), balance=german(",.2f")),
    "us-thousands.csv": lambda: text(changed(income="{:,}".format)),
    "french-spaces.csv": lambda: european(income=lambda value: f"{value:,}".replace(",", "\u202f")),
    "dollars.csv": lambda: text(changed(balance=lambda value: f"${value:,.2f}" if value >= 0 else f"(${-value:,.2f})")),
    "minus-behind.csv": lambda: text(changed(balance=lambda value: f"{value}" if value >= 0 else f"{-value}-")),
    "percent-signs.csv": lambda: text(changed(rate="{}%".format)),
    "utf16.csv": lambda: text(encoding="utf-16", sep="\t"),
    "title-rows.csv": lambda: b"Loans\nas of March\n\n" + text(),
    "sep-line.csv": lambda: b"sep=;\n" + text(sep=";"),
    "totals.csv": lambda: text() + f"Total,,,{LOANS.income.sum()},,{LOANS.balance.sum():.2f},,,\n".encode(),
    "line-breaks.csv": lambda: text().replace(b"paid, ", b"paid\n"),
    "inch-quote.csv": lambda: text().replace(b"called", b'15" screen'),
    "comma-at-row-end.csv": lambda: _HEADER + b"\n" + _BODY.replace(b"\n", b",\n"),
    "short-rows.csv": lambda: text().replace(b",\n", b"\n"),
    "r-row-names.csv": lambda: LOANS.to_csv(index_label=False, sep="\t").encode(),
    "comma-space.csv": lambda: text(quoting=csv.QUOTE_NONNUMERIC).replace(b"paid,", b"paid").replace(b",", b", "),
    "sqlcmd.csv": lambda: _HEADER + b"\n" + b",".join([b"----"] * 9) + b"\n" + _BODY + b"\n(100 rows affected)\n",
    "upper-labels.csv": lambda: text(changed(city=str.upper, default=str.upper)),
    "upper-header.csv": lambda: text(LOANS.rename(columns=str.upper)),
    "padded.csv": lambda: text(changed(city="{:12}".format, age="{:6}".format)),
    "target-0-1.csv": lambda: text(answers(0, 1)),
    "target-true.csv": lambda: text(answers("FALSE", "TRUE")),
    "target-y-n.csv": lambda: text(answers("N", "Y")),
    "zeros-lost.csv": lambda: text(changed(branch=int)),
    "date-us.csv": lambda: dates("{0.month}/{0.day}/{0.year}"),
    "date-uk.csv": lambda: dates("{:%d/%m/%Y}"),
    "date-de.csv": lambda: dates("{:%d.%m.%Y}"),
    "date-zh.csv": lambda: dates("{0.year}年{0.month}月{0.day}日"),
    "date-sas.csv": lambda: dates("{:%d%b%Y}"),
    "date-digits.csv": lambda: dates("{:%Y%m%d}"),
    "date-time.csv": lambda: dates("{} 13:05:00.000 +0100"),
    "date-two-digit-year.csv": lambda: dates("{:%m/%d/%y}"),
    "date-oracle.csv": lambda: dates("{:%d-%b-%y}"),
    "date-zone-name.csv": lambda: dates("{:%B %d, %Y} 05:48:41 PM CET"),
    "plain.xlsx": workbook,
    "title.xlsx": lambda: workbook(titles=[["Loans"], []]),
    "1904.xlsx": lambda: workbook(epoch=openpyxl.utils.datetime.MAC_EPOCH),
    "percent.xlsx": lambda: workbook(changed(rate=lambda value: value / 100), rate="0.00%"),
    "zeros-by-format.xlsx": lambda: workbook(changed(branch=int), branch="00"),
    "plain.parquet": LOANS.to_parquet,
    "typed.parquet": lambda: (
        changed(balance=lambda value: decimal.Decimal(f"{value:.2f}"))
        .astype({"city": "category", "rate": "float32"})
        .to_parquet()
    ),
    "bool.parquet": lambda: answers(False, True).to_parquet(),
    "int96.parquet": lambda: changed(opened=pd.Timestamp).to_parquet(use_deprecated_int96_timestamps=True),
    "zone.parquet": lambda: changed(opened=lambda day: pd.Timestamp(day, tz="Asia/Shanghai")).to_parquet(),
    "lines.jsonl": lambda: changed(opened=str).to_json(orient="records", lines=True).encode(),
    "sqlite.sql": lambda: b"select * from loans",
    "joined.csv": lambda: text(LOANS[:50]) + b",,,,,,,,\n" + text(LOANS[50:], "utf-8-sig"),
    "long-text.csv": lambda: text().replace(b"paid, late", b"paid, late" * 20_000, 2),
}


class Paths:
    """Reads files with the terms of a proposer who has plain CSV. Each path returns values by column, and notes."""

    def __init__(self, folder):
        plain = folder / "proposer.csv"
        plain.write_bytes(text(LOANS.drop(columns="note")))
        drafted = draft_table(plain, "default").terms
        tolerant = {name: terms.model_copy(update={"missing": "zero"}) for name, terms in drafted.columns.items()}
        self.terms = drafted.model_copy(update={"columns": tolerant})
        self.schema = {
            name: listing(name, terms.values)
            if terms.values
            else NUMBER.model_copy(update={"notation": terms.notation})
            for name, terms in {**tolerant, "default": target_column(drafted.target)}.items()
        }
        self.right = {}
        for read in (self.training, self.noisy, self.exact, self.predict, self.vertical):
            self.right[read], notes = read(plain, NO_OPTIONS)
            assert not [note for note in notes if note.is_warning]
        assert len(self.schema) == 8
        assert np.array_equal(self.right[self.noisy]["balance"], LOANS.balance)
        assert np.array_equal(self.right[self.exact]["balance"], LOANS.balance)

    def training(self, path, options):
        table = encode_rows(path, self.terms, options)
        return {"inputs": table.inputs, "targets": table.targets}, table.notes

    def noisy(self, path, options):
        read = read_noisy(studies.Describe(columns=list(self.schema)), path, self.schema, options, None)
        return {name: column.values for name, column in read.rows.items()}, read.notes

    def exact(self, path, options):
        rows, notes = read_rows(path, self.schema, options)
        return {name: column.values for name, column in rows.items()}, notes

    def predict(self, path, options):
        table = read_table(path, self.terms.columns, options, every_row=True)
        scored = table.take(np.delete(np.arange(len(table)), list(table.problems)))
        if len(scored) < ROWS and table.problems:
            raise InvalidConfig(next(iter(table.problems.values())))
        return {name: column.values for name, column in scored.columns.items()}, table.notes

    def vertical(self, path, options):
        """Each member drafts its own columns, so only the numbers can be compared, and their unit is its own."""
        own, _ = draft_terms([path], [name for name, terms in self.schema.items() if not terms.values], options)
        table = read_table(path, own, options)
        factors = {name: 100 if terms.notation == "fraction" else 1 for name, terms in own.items()}
        return {name: column.values * factors[name] for name, column in table.columns.items()}, table.notes

    def failures(self, path):
        """Return `refused`, `warned` or `silent` for each path that does not get the right values."""
        options = ReadOptions(kept={str(path): guess_answers(path, NO_OPTIONS, DP_LEAD)})
        failures = {}
        for read, right in self.right.items():
            try:
                values, notes = read(path, options)
            except InvalidConfig:
                failures[read.__name__] = "refused"
                continue
            if not all(_are_close(values[name], right[name]) for name in right):
                failures[read.__name__] = "warned" if any(note.is_warning for note in notes) else "silent"
        return failures


def _are_close(values, right):
    return values.shape == right.shape and np.allclose(values, right, rtol=0, atol=1e-5, equal_nan=True)
