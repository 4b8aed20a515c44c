"""Notices that the sites of a trial use the same data by mistake, as through a cache in the working folder."""

from collections.abc import Iterable, Mapping
from itertools import combinations
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.metrics import usual_mode
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.script.comparison import Comparison
from p2pfl.trial.copies import Record
from p2pfl.trial.results import NOT_COMPARABLE
from p2pfl.trial.shared_files import some_files


def same_data_warnings(
    charter: Charter, copies: Iterable[tuple[str, Record]], sites: Mapping[str, Comparison]
) -> list[str]:
    """Return at most one warning. `copies` has each copy's site and record, in the order of their starts."""
    alike = _evaluating_alike(charter, sites)
    writers: dict[Path, tuple[str, bool]] = {}
    files: dict[Path, str] = {}
    readers = set()
    for site, record in copies:
        for path in record.read & writers.keys():
            writer, is_download = writers[path]
            if writer != site and (not is_download or {writer, site} <= alike):
                files[path] = writer
                readers.add(site)
        writers |= {path: (site, path in record.downloaded) for path in record.written}
    if files:
        finding = (
            f"{', '.join(sorted(readers))} read {some_files([*map(str, files)])}, which the copy of "
            f"{files[min(files)]} had written"
        )
        step = "remove that cache, and put the site's name into its path"
        if alike & readers:
            return [f"{NOT_COMPARABLE}: {finding}, so these sites have the same data; {step}"]
        return [f"{finding}, so these sites may have the same data; unless it is meant for all, {step}"]
    if alike:
        return [
            f"{', '.join(sorted(alike))} have equal metrics although their arguments differ, so they evaluate on the "
            "same data; unless that is a common test set, look for a cache or a fixed path in the script"
        ]
    return []


def _evaluating_alike(charter: Charter, sites: Mapping[str, Comparison]) -> set[str]:
    """Return the sites that have another one's metrics whenever both have the same model."""
    values = {site: _of_common_models(charter, rows) for site, rows in sites.items()}
    alike = set()
    for one, other in combinations(sites, 2):
        common = values[one].keys() & values[other].keys()
        # A single figure may be equal by chance, and a useless or perfect model has the same one on all data.
        telling = {values[one][key] for key in common if key[1] != EXAMPLES} - {0, 1}
        if len(telling) > 1 and all(values[one][key] == values[other][key] for key in common):
            alike |= {one, other}
    return alike


def _of_common_models(charter: Charter, rows: Comparison) -> dict[tuple[int, str], float]:
    curve = rows.curves["federated"]
    common = [0, max(curve)] if charter.averaging.is_graph else list(curve)
    return {
        (rounds, name): value
        for rounds in ([0] if charter.training.traits.personal else common)
        for name, value in curve.get(rounds, {}).items()
        if name == EXAMPLES or usual_mode(name)  # Others, such as a runtime, may differ on equal data.
    }
