"""The R package in clients/r, against R's own models on the pooled rows. The checks are the scripts in r/."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import get_origin

import pytest

from p2pfl.commands.addons.term_options import _type_of
from p2pfl.studies.catalog import STUDIES
from tests.docs.session import text_of
from tests.living import PATIENCE, Living, make_consortium

pytestmark = [pytest.mark.long, pytest.mark.timeout(PATIENCE)]

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "clients" / "r"
SCRIPTS = Path(__file__).parent / "r"
RSCRIPT = shutil.which("Rscript")
MISSING = "needs R: apt-get install r-base-core r-recommended r-cran-jsonlite r-cran-sandwich"


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    """Install the package in a library of its own, and return the environment in which R finds it and this p2pfl."""
    has_packages = "library(jsonlite); library(survival); library(MASS); library(nnet); library(sandwich)"
    if not RSCRIPT or subprocess.run([RSCRIPT, "-e", has_packages], capture_output=True, check=False).returncode:
        pytest.skip(MISSING)
    library = tmp_path_factory.mktemp("library")
    subprocess.run([Path(RSCRIPT).with_name("R"), "CMD", "INSTALL", f"--library={library}", PACKAGE], check=True)
    program = Path(sys.executable).with_name("p2pfl")
    return os.environ | {"R_LIBS": str(library), "P2PFL": str(program), "LC_ALL": "C.UTF-8"}


def run_r(environment, *arguments):
    subprocess.run([RSCRIPT, *arguments], cwd=SCRIPTS, env=environment, check=True, timeout=PATIENCE)


def test_models_and_curves_are_those_of_r_on_the_pooled_rows(environment):
    run_r(environment, "models.R")


def test_the_six_studies_take_epsilon(environment):
    run_r(environment, "noise.R")


def test_the_manuals_rehearsal_runs_as_typed(environment, tmp_path):
    example = text_of("analytics.md#R").split("```r\n")[1].partition("```")[0]
    (tmp_path / "example.R").write_text(f'options(p2pfl.command = Sys.getenv("P2PFL"))\npdf(NULL)\n{example}')
    run_r(environment, tmp_path / "example.R")


@pytest.mark.parametrize("locale", ["C.UTF-8", "C"])
def test_data_frames_and_texts_arrive_as_they_are(environment, locale):
    run_r(environment | {"LC_ALL": locale}, "frames.R")


def test_what_r_would_read_in_another_way_is_refused(environment):
    lists_of_texts = {
        name.replace("_", "-")
        for study in STUDIES.values()
        for name, field in study.model_fields.items()
        if field.description and get_origin(_type_of(field)) is tuple and "float" not in str(field.annotation)
    }
    run_r(environment | {"LIST_OPTIONS": " ".join(lists_of_texts)}, "refusals.R")


def test_a_survival_analysis_runs_from_r_among_three_real_peers(environment, tmp_path):
    folders = make_consortium(tmp_path, ("a", "b", "c"))
    write_tables = """
        source("common.R")
        lung <- lung_members()
        for (name in levels(lung$member)) {
          path <- file.path(Sys.getenv("FOLDER"), "..", name, "lung.csv")
          write.csv(lung[lung$member == name, ], path, row.names = FALSE, na = "")
        }
    """
    environment = environment | {"FOLDER": str(folders["a"])}
    run_r(environment, "-e", write_tables)
    with Living(folders) as living:
        for name, folder in folders.items():
            living.add_dataset(name, "lung", folder / "lung.csv")
        living.start()
        answered = set()

        def new_jobs():
            return [view for view in living["a"].views() if view.id not in answered]

        script = subprocess.Popen([RSCRIPT, "consortium.R"], cwd=SCRIPTS, env=environment)
        try:
            living.until(lambda: script.poll() is not None or (tmp_path / "may-approve").exists())
            while script.poll() is None:
                for view in new_jobs():
                    job = living["a"].job(view.id)
                    if view.kind == "crosstab":
                        living.job("b", job).refuse("not this one")
                    else:
                        # With `tell`, a warning is a line: the Cox model has one row less than the curves.
                        living.approve(job, "b", "c", dataset="lung", tell=print)
                    answered.add(view.id)
                living.until(lambda: script.poll() is not None or new_jobs(), "R proposes a job, or ends")
        finally:
            script.kill()
            script.wait()
    assert script.returncode == 0
    assert len(answered) == 4
