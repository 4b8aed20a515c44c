"""The page prints the cells of a result as the terminal does."""

from functools import partial

from p2pfl.studies.answer import HIDDEN, Table
from p2pfl.web.outcomes import Outcome
from p2pfl.web.rendering import TEMPLATES
from p2pfl.web.result_words import cell_text


def test_a_p_value_too_small_for_a_float_is_not_shown_as_zero():
    table = Table("coefficients", "", ["term", "estimate", "error", "p"], [["<b>\u3000", 0.0, HIDDEN, 0.0]])
    wording = {"reword": str, "_": str.upper, "cell_text": partial(cell_text, "en", ())}
    results = TEMPLATES.get_template("results.html").make_module(wording)
    assert "<td>&lt;b&gt;\u3000<td>0.000<td>HIDDEN<td>&lt;1e-300" in results.all(Outcome(tables=[table]))
