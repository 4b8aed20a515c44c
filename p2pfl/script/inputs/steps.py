"""Takes a transformer apart into branches, and refuses each step and parameter that one sum cannot fit."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from numbers import Real
from typing import Any

import numpy as np
import pandas as pd
from sklearn.compose import ColumnTransformer
from sklearn.feature_extraction.text import CountVectorizer, HashingVectorizer, TfidfTransformer
from sklearn.impute import SimpleImputer
from sklearn.pipeline import Pipeline
from sklearn.preprocessing import (
    Binarizer,
    FunctionTransformer,
    LabelBinarizer,
    LabelEncoder,
    MaxAbsScaler,
    MinMaxScaler,
    MultiLabelBinarizer,
    Normalizer,
    OneHotEncoder,
    OrdinalEncoder,
    PolynomialFeatures,
    RobustScaler,
    StandardScaler,
)

from p2pfl.core.annotations import signature_of
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import Part

CALLER = "p2pfl.fit"
_STATELESS = {
    FunctionTransformer: "func inverse_func validate accept_sparse check_inverse feature_names_out kw_args inv_kw_args",
    Normalizer: "norm copy",
    Binarizer: "threshold copy",
    PolynomialFeatures: "degree interaction_only include_bias order",
}
_SCALERS = {
    StandardScaler: "copy with_mean with_std",
    RobustScaler: "copy with_centering with_scaling quantile_range unit_variance",
    MinMaxScaler: "copy feature_range clip",
    MaxAbsScaler: "copy clip",
}
_ENCODERS = {
    OneHotEncoder: "categories drop sparse_output dtype handle_unknown feature_name_combiner",
    OrdinalEncoder: "categories dtype handle_unknown unknown_value encoded_missing_value",
    LabelEncoder: "",
}
_ALLOWED = {
    **_STATELESS,
    SimpleImputer: "missing_values strategy fill_value copy add_indicator keep_empty_features",
    **_SCALERS,
    **_ENCODERS,
    HashingVectorizer: "input encoding decode_error strip_accents lowercase preprocessor tokenizer stop_words "
    "token_pattern ngram_range analyzer n_features binary norm alternate_sign dtype",
    TfidfTransformer: "norm use_idf smooth_idf sublinear_tf",
}
"""The parameters that may differ from their defaults. Subclasses and later parameters may fit anything."""
_BY_UNION = {
    LabelBinarizer: "LabelBinarizer().fit(p2pfl.union(labels))",
    MultiLabelBinarizer: "MultiLabelBinarizer(classes=p2pfl.union(column.explode())).fit(column)",
}
_STRATEGIES: dict[str, tuple[Part, ...]] = {
    "mean": ("count", "sum"),
    "median": ("histogram", "fractions"),
    "most_frequent": ("categories",),
    "constant": (),
}
_SCALED_BY: dict[type, tuple[Part, ...]] = {
    StandardScaler: ("count", "sum", "squares"),
    RobustScaler: ("histogram", "fractions"),
    MinMaxScaler: ("extremes", "fractions"),
    MaxAbsScaler: ("extremes", "fractions"),
}


def refused(text: str) -> InvalidConfig:
    return InvalidConfig(f"{CALLER}: {text}")


@dataclass
class Branch:
    """Steps in this order, of which each may be absent. They are the script's own objects."""

    before: list[Any] = field(default_factory=list)
    imputer: Any = None
    scaler: Any = None
    encoder: Any = None
    vectorizer: Any = None
    tfidf: Any = None
    after: list[Any] = field(default_factory=list)

    @classmethod
    def of(cls, transformer: Any) -> Branch:
        """Take it apart. Raises `InvalidConfig`, naming a step or a parameter that is not allowed."""
        branch = cls()
        for step in steps_in(transformer):
            _verify_allowed(step)
            if type(step) in _STATELESS:
                (branch.after if branch.fitted_steps else branch.before).append(step)
                continue
            if type(step) in (HashingVectorizer, TfidfTransformer) or branch.is_text:
                branch._add_for_text(step)
                continue
            if branch.after or branch.scaler or branch.encoder or (branch.imputer and type(step) is SimpleImputer):
                raise refused(
                    f"{type(step).__name__} cannot follow {type(branch.steps[-1]).__name__}, because a job sums once; "
                    "use stateless steps, an imputer, and one scaler or encoder, in this order"
                )
            if type(step) is SimpleImputer:
                branch.imputer = step
            elif type(step) in _SCALERS:
                branch.scaler = step
            else:
                branch.encoder = step
        if branch.encoder and (branch.strategy in ("mean", "median") or branch.has_indicator):
            what = "add_indicator" if branch.has_indicator else f"strategy={branch.strategy!r}"
            raise refused(
                f"SimpleImputer with {what} cannot come before {type(branch.encoder).__name__}; use "
                "SimpleImputer(strategy='most_frequent') or SimpleImputer(strategy='constant')"
            )
        if branch.is_label and branch.encoder is not transformer:
            raise refused("LabelEncoder takes one column by itself; use OrdinalEncoder among other steps")
        return branch

    def _add_for_text(self, step: Any) -> None:
        if type(step) is HashingVectorizer and not self.steps:
            self.vectorizer = step
        elif type(step) is TfidfTransformer and self.steps in ([], [self.vectorizer]):
            self.tfidf = step
        else:
            raise refused(
                f"{type(step).__name__} cannot follow {type(self.steps[-1]).__name__}; for text, use "
                "HashingVectorizer, TfidfTransformer and stateless steps, in this order"
            )

    @property
    def fitted_steps(self) -> list[Any]:
        steps = (self.imputer, self.scaler, self.encoder, self.vectorizer, self.tfidf)
        return [step for step in steps if step is not None]

    @property
    def is_text(self) -> bool:
        return self.vectorizer is not None or self.tfidf is not None

    @property
    def steps(self) -> list[Any]:
        return [*self.before, *self.fitted_steps, *self.after]

    @property
    def strategy(self) -> str:
        return "" if self.imputer is None else str(self.imputer.strategy)

    @property
    def has_indicator(self) -> bool:
        return self.imputer is not None and bool(self.imputer.add_indicator)

    @property
    def is_label(self) -> bool:
        return type(self.encoder) is LabelEncoder

    @property
    def marker(self) -> Any:
        """What stands for a missing value."""
        return math.nan if self.imputer is None else self.imputer.missing_values

    @property
    def needs_numbers(self) -> bool:
        return self.scaler is not None or self.strategy in ("mean", "median")

    @property
    def needs_categories(self) -> bool:
        return self.encoder is not None or self.strategy == "most_frequent"

    @property
    def has_written_categories(self) -> bool:
        return not isinstance(getattr(self.encoder, "categories", "auto"), str)

    @property
    def marks_gaps(self) -> bool:
        """Whether missing values get an indicator or a category, if the job's list has them."""
        return self.has_indicator or (self.encoder is not None and self.strategy != "most_frequent")

    @property
    def is_united(self) -> bool:
        """Whether its output depends on which values or gaps the members have."""
        return (self.needs_categories or self.has_indicator) and not self.has_written_categories

    @property
    def tolerates_unknown(self) -> bool:
        return self.encoder is None or getattr(self.encoder, "handle_unknown", "error") != "error"

    @property
    def summed(self) -> tuple[Part, ...]:
        """What its steps need of each column."""
        if self.is_text:
            return ("documents", "frequencies") if self.tfidf is not None and self.tfidf.use_idf else ()
        parts = [*_STRATEGIES.get(self.strategy, ()), *_SCALED_BY.get(type(self.scaler), ())]
        if not getattr(self.scaler, "with_std", True):
            parts.remove("squares")
        if self.imputer and self.scaler:  # The scaler also gets the imputed rows.
            parts = ["count", "missing", *parts]
        return tuple(dict.fromkeys(parts))

    @property
    def text(self) -> str:
        """Equal for branches that do the same, also under another version of scikit-learn."""
        return ", ".join(map(_step_text, self.steps)) or "passthrough"


def steps_in(transformer: Any) -> Iterator[Any]:
    """Yield the steps of nested pipelines, or the transformer itself."""
    if type(transformer) is Pipeline:
        for _, step in transformer.steps:
            yield from steps_in(step)
    elif transformer is not None and not (isinstance(transformer, str) and transformer == "passthrough"):
        yield transformer


def is_dropped(transformer: Any) -> bool:
    return isinstance(transformer, str) and transformer == "drop"


@dataclass
class Layout:
    """A whole transformer.

    Attributes:
        by_columns: its `ColumnTransformer`, if it has one.
        branches: that one's branches with the remainder last, and None for dropped columns; or else its one branch.
        after: the stateless steps that follow the `ColumnTransformer` in a pipeline.
    """

    by_columns: Any
    branches: list[Branch | None]
    after: list[Any]

    @classmethod
    def of(cls, transformer: Any) -> Layout:
        """Take it apart. Raises `InvalidConfig`, naming a step or a parameter that is not allowed."""
        first, *later = list(steps_in(transformer)) or [None]
        if type(first) is not ColumnTransformer:
            return cls(None, [Branch.of(transformer)], [])
        for step in later:
            _verify_allowed(step)
            if type(step) not in _STATELESS:
                raise refused(f"{type(step).__name__} cannot follow a ColumnTransformer; move it into the branches")
        parts = [*(part for _, part, _ in first.transformers), first.remainder]
        branches = [None if is_dropped(part) else Branch.of(part) for part in parts]
        if any(branch.is_text and branch.vectorizer is None for branch in branches if branch is not None):
            raise refused("in a ColumnTransformer, TfidfTransformer needs HashingVectorizer before it; add that")
        return cls(first, branches, later)

    @property
    def texts(self) -> list[str]:
        """What each branch does, for comparison with the job's list."""
        texts = ["drop" if branch is None else branch.text for branch in self.branches]
        if self.by_columns is not None:
            weights = self.by_columns.transformer_weights or {}
            for index, name in enumerate([*(name for name, _, _ in self.by_columns.transformers), "remainder"]):
                if name in weights:
                    texts[index] += f" times {_value_text(weights[name])}"
        if self.after:
            texts[-1] += f"; then {', '.join(map(_step_text, self.after))}"
        return texts

    @property
    def sums(self) -> bool:
        return any(branch.summed for branch in self.branches if branch is not None)


def _verify_allowed(step: Any) -> None:
    name = type(step).__name__
    if type(step) is ColumnTransformer:
        raise refused("a ColumnTransformer must come first, and contain no other; give one all the branches")
    if isinstance(step, CountVectorizer):  # TfidfVectorizer is one.
        raise refused(
            f"with {name} each site would get its own words, and a shared list of them can have a person's name; use "
            "make_pipeline(HashingVectorizer(n_features=2**14, alternate_sign=False), TfidfTransformer())"
        )
    if type(step) in _BY_UNION:
        raise refused(f"{name} needs only the classes of all members; write {_BY_UNION[type(step)]}")
    if type(step) not in _ALLOWED:
        allowed = ", ".join(each.__name__ for each in _ALLOWED)
        raise refused(f"{name} cannot be fitted from one sum; leave it out, or use {allowed}")
    if others := _changed(step).keys() - _ALLOWED[type(step)].split():
        raise refused(f"{name}'s {min(others)} cannot be fitted from one sum; leave it out")
    if type(step) is SimpleImputer:
        if not isinstance(step.strategy, str) or step.strategy not in _STRATEGIES:
            raise refused(f"SimpleImputer's strategy cannot be fitted from one sum; use {', '.join(_STRATEGIES)}")
        if not isinstance(step.missing_values, Real | str | None) and step.missing_values is not pd.NA:
            raise refused("SimpleImputer's missing_values is no number or text; give one of these")


def _changed(step: Any) -> dict[str, str]:
    """Return the parameters that differ from their defaults, as text."""
    defaults = signature_of(type(step)).parameters
    texts = {name: _value_text(value) for name, value in step.get_params(deep=False).items()}
    return {name: text for name, text in texts.items() if text != _value_text(defaults[name].default)}


def _step_text(step: Any) -> str:
    changed = _changed(step)
    changed.pop("copy", None)
    if "categories" in changed:  # The list has them with their columns.
        changed["categories"] = "[...]"
    return f"{type(step).__name__}({', '.join(f'{name}={text}' for name, text in sorted(changed.items()))})"


def _value_text(value: Any) -> str:
    if isinstance(value, np.ndarray | np.generic | pd.Index | pd.Series):
        value = value.tolist()
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_value_text, value))}]"
    if isinstance(value, dict):
        return _value_text(sorted(value.items(), key=str))
    if isinstance(value, partial):
        return _value_text([value.func, value.args, value.keywords])
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, Real | str | None) or value is pd.NA:
        return repr(value)
    # An object's `repr` may have its address.
    return str(getattr(value, "__name__", None) or getattr(value, "name", None) or type(value).__name__)
