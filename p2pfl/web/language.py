"""English and Chinese. `zh.toml` has the page's own texts, and the phrases of what the rest of the program writes."""

import re
import tomllib
from functools import cache
from importlib.resources import files

LANGUAGES = ("en", "zh")
LONGEST_TRANSLATED = 4000
"""A longer text stays English, so that another member's words cannot keep the patterns busy."""


@cache
def chinese() -> dict[str, dict[str, str]]:
    """Return the tables `page` and `phrases`."""
    return tomllib.loads(files("p2pfl.web").joinpath("zh.toml").read_text("utf-8"))


def translate(language: str, text: str, /, **values: object) -> str:
    """Return one of the page's own texts, with the values in its braces."""
    return (text if language == "en" else chinese()["page"].get(text, text)).format(**values)


@cache
def _phrases() -> tuple[re.Pattern[str], list[tuple[str, int]]]:
    r"""Return one pattern for all phrases, and by the number of each group its phrase's translation and number of gaps.

    A phrase has a group of its own, followed by one for each gap. In `zh.toml`, the gap `{}` is a word, and `{*}` any
    text up to a semicolon. A phrase matches only a whole clause, and longer phrases are tried first.
    """
    gap_patterns = {"{}": r"([^\s;]{0,200}[^\s;.,:])", "{*}": r"([^;]{1,2000}?)"}
    patterns = []
    groups = [("", 0)]  # group 0 is the whole match
    for english, translated in sorted(chinese()["phrases"].items(), key=lambda pair: -len(pair[0])):
        parts = re.split(r"(\{\*?})", english)  # text and gaps in turn
        gaps = len(parts) // 2
        patterns.append(f"({''.join(gap_patterns.get(part) or re.escape(part) for part in parts)})")
        groups += [(translated, gaps)] * (1 + gaps)
    return re.compile(rf"(?:^|(?<=[.;] ))(?:{'|'.join(patterns)})(?:[.;] |\.?$)"), groups


def reword(language: str, text: str) -> str:
    """Translate a text that a kind of job has written, clause by clause. An unknown clause stays as it is."""
    if language == "en" or len(text) > LONGEST_TRANSLATED:
        return text
    pattern, groups = _phrases()

    def translated(match: re.Match[str]) -> str:
        first = match.lastindex or 0  # the phrase's own group, which closes after those of its gaps
        phrase, gaps = groups[first]
        end = {";": "\N{FULLWIDTH SEMICOLON}", ".": "。"}.get(match[0].rstrip()[-1], "")
        return phrase.format(*match.groups()[first : first + gaps]) + end

    return pattern.sub(translated, text)
