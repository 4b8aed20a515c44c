"""The routes of the scoring service. Requests are read in trio's thread, and each is scored in a thread of its own.

Nothing of a request goes into a log: its values are about a person.
"""

import sys
import time
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from typing import Any

import trio
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.models.deadline import Deadline
from p2pfl.web.scoring.applicants import batch_of, content_of, one_applicant, query_of
from p2pfl.web.scoring.limits import MAX_REQUESTS, Limits, RateLimit, Refusal
from p2pfl.web.scoring.metrics import Metrics
from p2pfl.web.scoring.openapi import description_of
from p2pfl.web.scoring.row_model import Row, RowModel, ScoredRows, Unreadable
from p2pfl.web.scoring.token import has_token

Handler = Callable[[Request], Awaitable[Response]]


class Service:
    """Serves one model to the clients that have the token.

    Attributes:
        partner_troubles: why each partner of a vertical model does not answer; empty if it does. The server updates it.
    """

    def __init__(self, model: RowModel, token: str, limits: Limits) -> None:
        self.partner_troubles: dict[str, str] = {}
        self._model = model
        self._token = token
        self._limits = limits
        self._rate = RateLimit(limits)
        self._metrics = Metrics(None if model.scorer is None else model.scorer.monitor)
        self._open_requests = 0
        self._threads = trio.CapacityLimiter(MAX_REQUESTS)

    def application(self) -> Starlette:
        """Return the service as an ASGI application."""
        routes = [
            Route("/score", partial(self._scoring, self._score_one), methods=["POST"]),
            Route("/scores", partial(self._scoring, self._score_batch), methods=["POST"]),
            Route("/health", self._health),
            Route("/metrics", partial(self._with_token, self._show_metrics)),
            Route("/openapi.json", partial(self._with_token, self._describe)),
        ]
        routes += [Route(f"{route.path}/", route.endpoint, methods=route.methods) for route in routes]
        application = Starlette(routes=routes, exception_handlers={HTTPException: _no_such_route})
        # Behind a proxy with TLS, a redirect would have the client send its applicants again, by plain HTTP.
        application.router.redirect_slashes = False
        return application

    async def _with_token(self, handler: Handler, request: Request) -> Response:
        """Run a handler if the request has the token. Whatever goes wrong becomes an answer with `error`."""
        if not self._has_token(request):
            message = "send the header `Authorization: Bearer TOKEN`; the service names the token's file at its start"
            return _error(HTTPStatus.UNAUTHORIZED, message, {"WWW-Authenticate": "Bearer"})
        try:
            return await handler(request)
        except Refusal as refusal:
            return _error(refusal.status, str(refusal), refusal.headers)
        except InvalidConfig as error:
            return _error(HTTPStatus.UNPROCESSABLE_ENTITY, str(error))
        except P2pflError as error:
            return _error(HTTPStatus.INTERNAL_SERVER_ERROR, str(error))
        except Exception as error:  # noqa: BLE001 - the server would log its text, which may quote a value
            sys.stderr.write(f"{type(error).__name__}\n{''.join(traceback.format_tb(error.__traceback__))}")
            return _error(HTTPStatus.INTERNAL_SERVER_ERROR, "the service has failed; its output says where")

    def _has_token(self, request: Request) -> bool:
        return has_token(request.headers.get("authorization", ""), self._token)

    async def _scoring(self, handler: Handler, request: Request) -> Response:
        """Answer a request to score, and count it."""
        request.state.arrival = time.monotonic()
        response = await self._with_token(partial(self._within_limits, handler), request)
        route = request.scope["path"]  # In older releases of Starlette, the header Host can change `request.url.path`.
        self._metrics.count_request(route.rstrip("/"), response.status_code, time.monotonic() - request.state.arrival)
        return response

    async def _within_limits(self, handler: Handler, request: Request) -> Response:
        if self._open_requests >= MAX_REQUESTS:
            message = f"the service is busy with {MAX_REQUESTS} requests; try again, or send batches"
            raise Refusal(HTTPStatus.SERVICE_UNAVAILABLE, message, {"Retry-After": "1"})
        self._rate.take(1)  # Before the body is read, so that malformed requests count too.
        self._open_requests += 1
        try:
            return await handler(request)
        finally:
            self._open_requests -= 1

    async def _score_one(self, request: Request) -> Response:
        scored = await self._score(request, [one_applicant(await content_of(request), self._model.fields)])
        (row,) = scored.rows
        if row["problem"]:
            raise Refusal(HTTPStatus.UNPROCESSABLE_ENTITY, f"the applicant cannot be scored: {row['problem']}")
        return JSONResponse({**row, "messages": scored.messages})

    async def _score_batch(self, request: Request) -> Response:
        rows = batch_of(await content_of(request), self._model.fields, self._limits)
        self._rate.take(len(rows) - 1)  # The first has been counted with the request.
        scored = await self._score(request, rows)
        return JSONResponse({"scores": scored.rows, "messages": scored.messages})

    async def _score(self, request: Request, rows: list[Row | Unreadable]) -> ScoredRows:
        query = query_of(request, self._limits)
        deadline = Deadline(query.deadline, at=request.state.arrival + query.deadline)
        scored = await trio.to_thread.run_sync(self._model.score, rows, query.reasons, deadline, limiter=self._threads)
        self._metrics.count_rows(scored.rows)
        return scored

    async def _health(self, request: Request) -> Response:
        """Answer 200 also without a partner: scores go on alone, and a restart of this service would not help."""
        health: dict[str, Any] = {"status": "degraded" if any(self.partner_troubles.values()) else "ok"}
        if self._has_token(request):
            health["partners"] = {partner: trouble or "ok" for partner, trouble in self.partner_troubles.items()}
        return JSONResponse(health)

    async def _show_metrics(self, _: Request) -> Response:
        return Response(self._metrics.render(self.partner_troubles), media_type=CONTENT_TYPE_PLAIN_0_0_4)

    async def _describe(self, _: Request) -> Response:
        return JSONResponse(description_of(self._model, self._limits))


async def _no_such_route(_: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)  # noqa: S101 - it is registered for these
    message = "the service has POST /score and /scores, and GET /health, /metrics and /openapi.json"
    return _error(error.status_code, message, error.headers)


def _error(status: int, message: str, headers: Any = None) -> Response:
    return JSONResponse({"error": message}, status, headers)
