"""Danger: two callers or routes share a key, or one caller's repeat gets another key."""

import enum
from collections.abc import Callable
from functools import partial
from typing import Annotated, Any
from uuid import UUID

import anyio.from_thread
import httpx
import pytest
from fastapi import APIRouter, Depends, FastAPI, Header, HTTPException, Request, Security
from fastapi.security import SecurityScopes
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Host, Mount, Route

from effectlog import ConfigurationError, EffectLog, durable_task
from effectlog.web import IdempotencyKey, answer_errors

PATHS = ("/payments", "/refunds", "/orders/{a}/{b}")


def in_fastapi(scope: Any) -> FastAPI:
    def echo(key: Annotated[str, IdempotencyKey(scope=scope)]) -> str:
        return key

    app = FastAPI()
    for number, path in enumerate(PATHS):
        app.post(path, operation_id=f"post{number}")(echo)
    app.put("/payments")(echo)
    answer_errors(app)
    return app


def in_starlette(scope: Any) -> Starlette:
    async def echo(request: Request) -> JSONResponse:
        return JSONResponse(await IdempotencyKey(scope=scope)(request))

    app = Starlette(routes=[Route(path, echo, methods=["POST", "PUT"]) for path in PATHS])
    answer_errors(app)
    return app


@pytest.fixture(params=[in_fastapi, in_starlette])
def build(request: pytest.FixtureRequest) -> Callable[[Any], Starlette]:
    return request.param


async def send(
    app: Starlette, *keys: str | bytes, to: str = "POST /payments", root: str = "", **headers: str
) -> httpx.Response:
    sent = [*(("Idempotency-Key", key) for key in keys), *headers.items()]
    transport = httpx.ASGITransport(app, root_path=root)
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
        return await client.request(*to.split(), headers=sent)


async def key_of(app: Starlette, key: str = "k", **options: str) -> str:
    return (await send(app, key, **options)).raise_for_status().json()


def returning(value: object) -> Callable[[Any], object]:
    return lambda request: value


async def test_the_stored_form_never_changes(build) -> None:
    assert (
        await key_of(build(returning("ann")), "A-42")
        == "A-42 effectlog:http:acc0fc66a32c94c3a5fe7241e3ccaa3e"
    )


async def test_a_client_that_sends_none_as_its_key_gets_a_422() -> None:
    @durable_task
    async def pay() -> int:
        return 7

    async def endpoint(request: Request) -> JSONResponse:
        return JSONResponse(await pay.once(await IdempotencyKey(scope=None)(request)))

    answer_errors(app := Starlette(routes=[Route("/payments", endpoint, methods=["POST"])]))
    async with EffectLog(":memory:") as log:
        assert [(await send(app, key)).status_code for key in ("None", "A-42")] == [422, 200]
        assert len(await log.list_runs()) == 1


async def test_methods_routes_and_path_parameters_have_their_own_keys(build) -> None:
    app = build(None)
    targets = ["POST /payments", "PUT /payments", "POST /refunds", "POST /orders/1/23", "POST /orders/12/3"]
    targets += ["POST /orders/3/12"]
    keys = [await key_of(app, to=target) for target in targets]
    assert len(set(keys)) == len(targets)
    assert keys == [await key_of(app, to=target + "?try=2") for target in targets]


async def test_no_two_callers_collide_by_concatenation() -> None:
    pairs = [("a", "b:c"), ("a:b", "c"), ("a b", "c"), ("a", "b c"), (("a", "b"), "c"), ('["a", "b"]', "c")]
    pairs += [((1, 23), "c"), ((12, 3), "c"), (("a",), "c"), ("a", "c"), ("null", "c"), ("None", "c")]
    pairs += [(b"\xe9", "c"), ("é", "c")]
    keys = {await key_of(in_starlette(returning(caller)), key) for caller, key in pairs}
    assert len(keys | {await key_of(in_starlette(None), "c")}) == len(pairs) + 1


class Tenant(enum.StrEnum):
    SEVEN = "7"


@pytest.mark.parametrize(
    ("one", "other"), [(7, "7"), (b"7", "7"), (Tenant.SEVEN, "7"), (UUID(int=7), str(UUID(int=7)))]
)
async def test_an_id_is_the_same_caller_in_another_type(one: object, other: str) -> None:
    assert await key_of(in_starlette(returning(one))) == await key_of(in_starlette(returning(other)))


async def test_one_router_under_two_prefixes_mounts_or_hosts_has_several_keys() -> None:
    router, app = APIRouter(), FastAPI()

    @router.post("/payments")
    async def echo(key: Annotated[str, IdempotencyKey(scope=None)]) -> str:
        return key

    app.include_router(router, prefix="/a")
    app.include_router(router, prefix="/b")
    inner = in_starlette(None)
    app.router.routes += [Mount("/c", inner), Mount("/d", inner), Host("{tenant}.shop", inner)]
    targets = [f"/{prefix}/payments" for prefix in "abcd"] + [f"http://{one}.shop/payments" for one in "ef"]
    assert len({await key_of(app, to=f"POST {target}") for target in targets}) == 6


async def test_the_prefix_of_a_proxy_does_not_change_the_key(build) -> None:
    app = build(None)
    assert await key_of(app, to="POST /api/payments", root="/api") == await key_of(app)
    assert await key_of(app, root="/pay") == await key_of(app)


@pytest.mark.parametrize(
    "value", [None, "", b"", (), True, 1.5, object(), {"id": 1}, ["a"], ("secret", None)]
)
async def test_a_scope_without_a_stable_text_is_refused(build, value: object) -> None:
    with pytest.raises(ConfigurationError, match="doesn't identify a caller") as refused:
        await send(build(returning(value)), "k")
    assert "secret" not in str(refused.value)


def test_a_scope_is_required_and_is_no_constant() -> None:
    with pytest.raises(TypeError, match="scope"):
        IdempotencyKey()
    with pytest.raises(ConfigurationError, match="write scope=None"):
        IdempotencyKey(scope="customer")


def plain(request):
    return request.headers["who"]


async def awaited(request):
    return request.headers["who"]


def annotated(request: Request) -> str:
    return request.headers["who"]


class Login:
    async def __call__(self, request):
        return request.headers["who"]


def from_header(who: Annotated[str, Header()]) -> str:
    return who


async def nested(request: Request, who: str = Depends(from_header)):
    yield who


def with_scopes(scopes: SecurityScopes, who: Annotated[str, Header()]) -> str:
    assert scopes.scopes == ["pay"]
    return who


OF_THE_REQUEST = [plain, awaited, annotated, Login(), partial(awaited), lambda r, name="who": r.headers[name]]
DEPENDENCIES = [from_header, nested, Depends(from_header), Security(with_scopes, scopes=["pay"])]


@pytest.mark.parametrize("scope", OF_THE_REQUEST)
async def test_a_function_of_the_request_names_the_caller(build, scope: Any) -> None:
    found = await key_of(build(scope), to="POST /payments?request=bob&r=bob&name=host", who="ann")
    assert found == await key_of(in_starlette(returning("ann")))


@pytest.mark.parametrize("scope", DEPENDENCIES)
async def test_a_dependency_names_the_caller_only_where_fastapi_resolves_it(scope: Any) -> None:
    assert await key_of(in_fastapi(scope), who="ann") == await key_of(in_starlette(returning("ann")))
    with pytest.raises(ConfigurationError, match="not a function of the request"):
        await send(in_starlette(scope), "k", who="ann")


@pytest.mark.parametrize("scope", [from_header, annotated])
async def test_a_test_can_override_the_dependency(scope: Any) -> None:
    app = in_fastapi(scope)
    app.dependency_overrides[scope] = lambda: "ann"
    assert await key_of(app) == await key_of(in_starlette(returning("ann")))


async def test_a_def_endpoint_of_starlette_gets_the_same_key() -> None:
    def echo(request: Request) -> JSONResponse:
        return JSONResponse(anyio.from_thread.run(IdempotencyKey(scope=plain), request))

    app = Starlette(routes=[Route("/payments", echo, methods=["POST"])])
    assert await key_of(app, who="ann") == await key_of(in_starlette(plain), who="ann")


async def test_a_failed_login_is_answered_before_a_missing_key(build) -> None:
    def login(request: Request) -> str:
        raise HTTPException(401)

    assert (await send(build(login))).status_code == 401


@pytest.mark.parametrize(
    ("sent", "meant"),
    [('"A-42"', "A-42"), (r'"a\\b"', r"a\b"), (" A-42\t", "A-42"), (f'"{"k" * 255}"', "k" * 255)],
)
async def test_a_quoted_key_is_the_bare_one(build, sent: str, meant: str) -> None:
    app = build(None)
    assert await key_of(app, sent) == await key_of(app, meant)


async def test_a_quoted_key_may_have_commas_and_quotes(build) -> None:
    assert (await key_of(build(None), r'"a, \"b\""')).startswith('a, "b" ')


BAD = ["", " ", '""', '" "', '"a', 'a"', r'"a\b"', "a,b", '"a", "b"', "k" * 256, f'"{"k" * 256}"', "a\tb"]


async def test_a_missing_malformed_or_repeated_header_is_a_400(build) -> None:
    app = build(None)
    for keys in [(), ("a", "b"), ("a", "a"), ("a", ""), ('"a', 'b"'), ("é".encode(),), *zip(BAD)]:
        answer = await send(app, *keys)
        assert (answer.status_code, answer.json()["code"]) == (400, "invalid_key"), keys
        assert answer.headers["Content-Type"] == "application/problem+json"


async def test_a_missing_header_is_a_400_without_answer_errors() -> None:
    app = FastAPI()
    app.post("/payments", dependencies=[IdempotencyKey(scope=None)])(lambda: None)
    assert (await send(app)).status_code == 400


@pytest.mark.parametrize(("scope", "others"), [(None, []), (plain, []), (from_header, ["who"])])
def test_openapi_shows_the_header_as_required(scope: Any, others: list[str]) -> None:
    parameters = in_fastapi(scope).openapi()["paths"]["/payments"]["post"]["parameters"]
    shown = {(one["name"], one["in"], one["required"]) for one in parameters}
    assert shown == {(name, "header", True) for name in ("Idempotency-Key", *others)}
