"""Vertical learning: matching, both encryptions, trees, and the models beside those of pooled tables.

    python benchmarks/vertical.py [cores match tenfold openmined paillier tree quality] [--ids 1000000] [--scale 1]

* cores: a count in one process, on one core and on two, by the clock. It needs two idle cores.
* match: the processor time of two real peers, from the files to common.csv, with tags from transfers and on the curve.
* tenfold: the same with ten times the ids, by transfers only, and the memory of the largest process.
* openmined: the same ids with OpenMined's openmined.psi, if that is installed; in one process, and without files.
* paillier: a scorecard on 2,000 rows and 5 + 5 columns with both schemes, without matching. Paillier has 2048 bits;
  the default of 3072 takes three times as long.
* tree: both members' processor time and bytes for a tree on 100,000 training rows and 30 + 30 columns.
* quality: held-out AUC over five splits of real tables, whose columns go to two members in turn. They are those of
  real_tables.py, which says how to install them, and scikit-learn's on breast cancer (Wolberg et al. 1995).
"""

import argparse
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path

import numpy as np
from addons import vertical_matching
from addons.vertical_tree import made_up, tree_costs
from harness.calibration import report
from scipy.special import expit

from p2pfl.crypto.suite import suite
from p2pfl.vertical import trees
from p2pfl.vertical.evaluation.metrics import metrics_of
from p2pfl.vertical.joint import Joint
from p2pfl.vertical.joint_trees import members as joint_trees
from p2pfl.vertical.linear import partner_regression, regression
from p2pfl.vertical.models import joint_margins
from p2pfl.vertical.rehearsal import run_scripts, sides_of
from p2pfl.vertical.rows.people import People, read_people
from p2pfl.vertical.rows.sample import Sample, sample_of
from p2pfl.vertical.terms import MAX_IDS, Choices, VerticalTerms

Figures = dict[str, float]
TARGETS = {
    **vertical_matching.TARGETS,
    "paillier_over_ring_lwe": ("at least", 50),
    "regression_worst_gap": ("at most", 0.003),
    "trees_mean_gap": ("at most", 0.005),
}


def terms_of(action: str = "train", **keys: object) -> VerticalTerms:
    return VerticalTerms(action=action, holder="bank", most_ids=MAX_IDS, **keys)


def train(terms: VerticalTerms, members: dict[str, People]) -> tuple[float, Joint, Sample, Sample]:
    """Return both members' processor seconds, the model and their rows. They have the same people, and do not match."""
    sides = sides_of(terms, members, suite("aes"))
    bank, shop = (sample_of(each, np.arange(len(each.ids)), terms) for each in members.values())
    names, start = list(members["bank"].columns), time.process_time()
    if terms.has_trees:
        alone = run_scripts({"bank": trees.train_alone(sides["bank"], bank, names)})["bank"]
        lead = joint_trees.lead(sides["bank"], bank, names, alone, bank.training_ids)
        follow = joint_trees.follow(sides["shop"], shop, consents=False)
    else:
        alone = run_scripts({"bank": regression.train_alone(sides["bank"], bank)})["bank"]
        lead = regression.lead(sides["bank"], bank, alone, bank.training_ids)
        follow = partner_regression.follow(sides["shop"], shop, list(members["shop"].columns))
    joint = run_scripts({"bank": lead, "shop": follow})["bank"]
    return time.process_time() - start, joint, bank, shop


def paillier() -> Figures:
    members = made_up(2000, 5)
    ring = train(terms_of(target="y"), members)[0]
    slow = train(terms_of(target="y", scheme="paillier", key_bits=2048), members)[0]
    return {"ring_lwe_seconds": ring, "paillier_seconds": slow, "paillier_over_ring_lwe": slow / ring}


def pooled_auc(terms: VerticalTerms, bank: Sample, shop: Sample) -> float:
    """Return the held-out AUC of scikit-learn or XGBoost, with a column for each level of a category."""
    from sklearn.impute import SimpleImputer  # noqa: PLC0415
    from sklearn.linear_model import LogisticRegression  # noqa: PLC0415
    from sklearn.pipeline import make_pipeline  # noqa: PLC0415
    from sklearn.preprocessing import StandardScaler  # noqa: PLC0415
    from xgboost import XGBClassifier  # noqa: PLC0415

    columns = zip([*bank.x, *shop.x], bank.levels + shop.levels, strict=True)
    x = np.column_stack([values[:, None] == np.arange(levels) if levels else values for values, levels in columns])
    training, held_out = (x[bank.training], bank.y[bank.training]), (x[bank.held_out], bank.y[bank.held_out])
    if terms.has_trees:  # It stops on the same rows as we do.
        settings = {"n_estimators": terms.trees, "max_depth": terms.depth, "learning_rate": terms.rate}
        model = XGBClassifier(**settings, n_jobs=1, early_stopping_rounds=trees.PATIENCE)
        model.fit(*training, eval_set=[held_out], verbose=False)
    else:
        model = make_pipeline(SimpleImputer(), StandardScaler(), LogisticRegression(max_iter=2000)).fit(*training)
    return metrics_of(held_out[1], model.predict_proba(held_out[0])[:, 1].astype(float), True)["auc"]


def real_members() -> dict[str, dict[str, People]]:
    """Return for each real table a bank and a shop, which have its columns in turn."""
    from real_tables import TABLES, zeros_as_they_are  # noqa: PLC0415
    from sklearn.datasets import load_breast_cancer  # noqa: PLC0415

    tables = {name: TABLES[name] for name in ("caravan", "cards", "thyroid", "diabetes", "juice")}
    tables["breast"] = lambda: load_breast_cancer(as_frame=True).frame, "target"
    members: dict[str, dict[str, People]] = {name: {} for name in tables}
    with tempfile.TemporaryDirectory() as made:
        path = Path(made, "table.csv")
        for name, (load, target) in tables.items():
            table = load().rename(columns={target: "y"})
            inputs = [each for each in table if each != "y"]
            terms = terms_of(target="y", positive=str(table["y"].max()))
            for member, columns in (("bank", [*inputs[::2], "y"]), ("shop", inputs[1::2])):
                table[columns].to_csv(path, index_label="id")
                is_holder = member == "bank"
                options = zeros_as_they_are(table[columns])
                members[name][member] = read_people(path, terms, Choices(id="id"), is_holder=is_holder, options=options)
    return members


def joint_and_pooled_auc(terms: VerticalTerms, members: dict[str, People]) -> tuple[float, float]:
    _, joint, bank, shop = train(terms, members)
    margins = joint_margins(joint.model, bank.x[:, bank.held_out], list(joint.given.values()))
    return metrics_of(bank.y[bank.held_out], expit(margins), True)["auc"], pooled_auc(terms, bank, shop)


def quality(splits: int) -> Figures:
    if find_spec("xgboost") is None:
        print("quality: left out; to measure it, pip install xgboost")
        return {}
    try:
        tables = real_members()
    except SystemExit as missing_package:
        print(f"quality: left out: {missing_package}")
        return {}
    figures = {}
    for model in ("regression", "trees"):
        aucs = np.empty((splits, len(tables), 2))
        for seed in range(splits):
            for place, (name, members) in enumerate(tables.items()):
                joint, pooled = joint_and_pooled_auc(terms_of(target="y", model=model, seed=seed), members)
                print(f"{name:10} {model:11} split {seed}: together {joint:.4f}, pooled {pooled:.4f}", flush=True)
                aucs[seed, place] = joint, pooled
        gaps = []
        for name, (joint, pooled) in zip(tables, aucs.mean(axis=0), strict=True):
            figures |= {f"{name}_{model}": joint, f"{name}_{model}_pooled": pooled}
            gaps.append(pooled - joint)
        figures |= {f"{model}_mean_gap": np.mean(gaps), f"{model}_worst_gap": max(gaps)}
        # How the mean would differ on six other tables like these.
        figures[f"{model}_mean_gap_standard_error"] = np.std(gaps, ddof=1) / np.sqrt(len(gaps))
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", help="by default all")
    parser.add_argument("--ids", type=int, default=1_000_000, help="of each member in `match` and `openmined`")
    parser.add_argument("--suite", default="aes", help="of the parts that match ids")
    parser.add_argument("--scale", type=int, default=1, help="divide the rows of `cores` and `tree` by this")
    parser.add_argument("--splits", type=int, default=5, help="of each table in `quality`")
    arguments = parser.parse_args()
    parts = {
        "cores": lambda: vertical_matching.cores(100_000 // arguments.scale, arguments.suite),
        "match": lambda: vertical_matching.match(arguments.ids, arguments.suite),
        "tenfold": lambda: vertical_matching.tenfold(arguments.ids, arguments.suite),
        "openmined": lambda: vertical_matching.openmined(arguments.ids, arguments.suite),
        "paillier": paillier,
        "tree": lambda: tree_costs(125_000 // arguments.scale),
        "quality": lambda: quality(arguments.splits),
    }
    figures = {}
    if unknown := set(arguments.parts) - set(parts):
        parser.error(f"there is no part {unknown.pop()}; choose among {', '.join(parts)}")
    for name in arguments.parts or parts:
        new = {key: round(float(value), 4) for key, value in parts[name]().items()}
        print(f"{name}: {', '.join(f'{key} {value:g}' for key, value in new.items())}", flush=True)
        figures |= new
    targets = {
        name: {
            "value": figures[name],
            "target": limit,
            "met": figures[name] <= limit if how == "at most" else figures[name] >= limit,
        }
        for name, (how, limit) in TARGETS.items()
        if name in figures
    }
    report("vertical", figures, targets)


if __name__ == "__main__":
    main()
