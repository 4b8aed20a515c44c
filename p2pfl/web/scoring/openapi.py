"""Describes the HTTP service of `p2pfl score` in OpenAPI 3.1, with the columns and classes of the model it serves.

An *applicant* is one row to score. A *vertical* model needs columns that other members have, its *partners*, and asks
them for each score. If one does not answer, the score is *alone*: it comes from this member's columns only.
"""

from importlib.metadata import version
from typing import Any

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.web.scoring.limits import MAX_BODY, MAX_DEADLINE, MAX_REASONS, MAX_REQUESTS, MAX_VALUE, Limits
from p2pfl.web.scoring.row_model import RowModel

Schema = dict[str, Any]
TEXT: Schema = {"type": "string"}
NUMBER: Schema = {"type": ["number", "null"]}
REFUSALS = {
    "400": "The body or the query is malformed.",
    "401": "The token is missing or wrong.",
    "408": "The body took too long.",
    "413": f"The request has too many applicants, or more than {MAX_BODY >> 20} MiB.",
    "422": "The model cannot read the applicant, or none of the batch.",
    "429": "Too many applicants in a second. Retry-After says when to try again.",
    "503": f"{MAX_REQUESTS} requests are being scored already.",
}


def description_of(model: RowModel, limits: Limits) -> Schema:
    """Return the content of `/openapi.json`."""
    batch = {"type": "array", "items": _ref("Applicant"), "minItems": 1, "maxItems": limits.rows}
    health = {"200": _answer("The service is up.", _ref("Health"))}
    metrics = {"200": {"description": "Metrics for Prometheus.", "content": {"text/plain": {"schema": TEXT}}}}
    return {
        "openapi": "3.1.0",
        "info": {"title": "p2pfl score", "version": version("p2pfl-mesh")},
        "security": [{"token": []}],
        "paths": {
            "/score": _scoring("scoreOne", "Score one applicant.", _ref("Applicant"), _ref("Score"), limits),
            "/scores": _scoring("scoreBatch", "Score applicants in their order.", batch, _ref("Scores"), limits),
            "/health": {"get": {"operationId": "health", "security": [{}, {"token": []}], "responses": health}},
            "/metrics": {"get": {"operationId": "metrics", "responses": metrics}},
        },
        "components": {"securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}, "schemas": _schemas(model)},
    }


def _scoring(name: str, summary: str, body: Schema, result: Schema, limits: Limits) -> Schema:
    """Return a route that scores."""
    reasons = {"type": "integer", "minimum": 0, "maximum": MAX_REASONS, "default": 0}
    deadline = {"type": "number", "exclusiveMinimum": 0, "maximum": MAX_DEADLINE, "default": limits.deadline}
    refusals = {status: _answer(why, _ref("Error")) for status, why in REFUSALS.items()}
    operation = {
        "operationId": name,
        "summary": summary,
        "parameters": [
            {"name": "reasons", "in": "query", "description": "How many reasons to give.", "schema": reasons},
            {"name": "deadline", "in": "query", "description": "Seconds to wait for partners.", "schema": deadline},
        ],
        "requestBody": {"required": True, "content": {"application/json": {"schema": body}}},
        "responses": {"200": _answer("The result.", result), **refusals},
    }
    return {"post": operation}


def _schemas(model: RowModel) -> Schema:
    """Return the schemas of the bodies, by the names that `_ref` takes."""
    messages = {"type": "array", "items": TEXT, "description": "How values were read, and warnings."}
    status = {"enum": ["ok", "degraded"], "description": "Degraded: a partner does not answer, so scores are alone."}
    partners = {"type": "object", "additionalProperties": TEXT, "description": "With the token: ok, or why not."}
    fields = {name: _field(terms) for name, terms in model.fields.items()}
    score = _object({**_score_columns(model), "messages": messages}, required=["problem"])
    scores = {"type": "array", "items": _ref("Score")}
    return {
        "Applicant": _object(fields, required=list(fields)),
        "Score": {
            **score,
            "description": "The columns of `p2pfl predict`. Reasons are `reason 1`, `effect 1`, and so on.",
            "additionalProperties": {"type": ["string", "number", "null"]},
        },
        "Scores": _object({"scores": scores, "messages": messages}, required=["scores"]),
        "Health": _object({"status": status, "partners": partners}, required=["status"]),
        "Error": _object({"error": TEXT}, required=["error"]),
    }


def _field(terms: ColumnTerms | None) -> Schema:
    """Return the schema of one column of an applicant."""
    text = {"type": ["string", "null"], "maxLength": MAX_VALUE}
    if terms is None:  # The column is an id, or the model's inputs are computed from it.
        return text
    if terms.kind == "category":
        return {**text, "examples": list(terms.values or ())}
    if terms.notation == "date":
        return {**text, "format": "date"}
    return {**NUMBER, "description": f"The model knows {terms.low:.15g} to {terms.high:.15g}."}


def _score_columns(model: RowModel) -> Schema:
    """Return the schemas of the fields of one score."""
    is_vertical = model.scorer is not None
    columns: Schema = {f"p({name})": NUMBER for name in model.classes}
    if not model.classes:
        columns["prediction"] = NUMBER
    elif not is_vertical:
        columns["label"] = {**TEXT, "description": "The predicted class."}
    columns["points"] = {**NUMBER, "description": "Only of a scorecard."}
    if is_vertical:
        columns["model"] = {"enum": ["together", "alone", ""]}
        columns["note"] = {**TEXT, "description": "Why the score is alone, and which values were read as others."}
    columns["problem"] = {**TEXT, "description": "Why the applicant has no score; else empty."}
    return columns


def _object(properties: Schema, required: list[str]) -> Schema:
    return {"type": "object", "properties": properties, "required": required}


def _answer(description: str, schema: Schema) -> Schema:
    return {"description": description, "content": {"application/json": {"schema": schema}}}


def _ref(schema: str) -> Schema:
    return {"$ref": f"#/components/schemas/{schema}"}
