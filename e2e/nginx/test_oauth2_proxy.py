"""An unchanged oauth2-proxy protects an application, through the annotations of ingress-nginx."""

import base64
import contextlib
import functools
import hashlib
from collections.abc import Mapping
from pathlib import Path

import pytest

from lab.commands import run
from lab.http_server import HttpServer, Reply, Request
from lab.traffic import Response, Visitors, http_request
from lab.waiting import assert_becomes
from nginx.site import Site, ingress, secret

HOST = "app.example"
PROXY_PORT = 4180
CONTENT = "content of the application"
HTPASSWD = "ann:{SHA}" + base64.b64encode(hashlib.sha1(b"secret").digest()).decode()
# The provider is never asked, because the user signs in with the form for the htpasswd file.
PROXY_FLAGS = f"""
    --provider=github --client-id=test --client-secret=test --email-domain=*
    --cookie-secret={"s" * 32} --cookie-secure=false --htpasswd-file=users --upstream=static://202
    --reverse-proxy --set-xauthrequest --whitelist-domain={HOST}
    --request-logging=false --auth-logging=false
"""

# Annotations of the application's Ingress.
SIGN_IN = {
    "auth-signin": "http://$host/oauth2/sign_in",
    "auth-response-headers": "X-Auth-Request-User",
}
BY_HOST = {"auth-url": "http://$host/oauth2/auth", **SIGN_IN}
BY_SERVICE = {"auth-url": "http://oauth2-proxy.default.svc/oauth2/auth", **SIGN_IN}
WITH_SECRET = {**BY_SERVICE, "auth-type": "basic", "auth-secret": "users"}

# Requests of the strangers: method, path and headers.
FORGED_HEADERS = {
    "X-Auth-Request-User": "ann",
    "X-Forwarded-Uri": "/ping",
    "X-Original-URL": f"http://{HOST}/ping",
}
ATTEMPTS = [
    ("GET", "/", {}),
    ("POST", "/", FORGED_HEADERS),
    ("GET", "/oauth2/../", {"Cookie": "_oauth2_proxy=forged"}),
    ("GET", "/oauth2/%2e%2e/", {"Authorization": "Basic YW5uOndyb25n"}),
    ("OPTIONS", "/", {"Origin": "http://b.example", "Access-Control-Request-Method": "GET"}),
    ("GET", "/", {"Connection": "upgrade", "Upgrade": "websocket"}),
]


@pytest.mark.needs("oauth2-proxy")
def test_oauth2_proxy(site: Site, work: Path) -> None:
    """No stranger reaches the application while its authentication fails or changes."""
    (work / "users").write_text(HTPASSWD + "\n")
    listen = f"--http-address={site.test_address}:{PROXY_PORT}"
    proxy = run.bind("oauth2-proxy", listen, *PROXY_FLAGS.split(), cwd=work)

    with contextlib.ExitStack() as stack:
        application = stack.enter_context(HttpServer(greet, site.test_address, keep_alive=True))
        strangers = []
        for method, path, headers in ATTEMPTS:
            attempt = functools.partial(send, site, method, path, {"X-Stranger": "1", **headers})
            strangers.append(stack.enter_context(Visitors(attempt, interval=0.01, limit=100_000)))

        with proxy.start():
            site.add_service("app", application.port)
            site.add_service("oauth2-proxy", PROXY_PORT)
            route_proxy(site, {})
            route_application(site, BY_HOST)
            user = User(site)
            user.assert_served()

        user.assert_refused(503)

        with proxy.start():
            user.assert_served()
            remove_endpoint_of_proxy(site, user)
            remove_route_of_proxy(site, user)
            for _ in range(10):
                change_authentication(site, user)

    responses = [response for stranger in strangers for response in stranger.responses]
    assert [request for request in application.requests if "X-Stranger" in request.headers] == []
    assert [response for response in responses if CONTENT in response.text] == []
    assert {response.status for response in responses} >= {302, 503}


def greet(request: Request) -> Reply:
    return Reply(body=f"{CONTENT} for {request.headers['X-Auth-Request-User']}".encode())


def send(
    site: Site, method: str, path: str, headers: Mapping[str, str], body: str | None = None
) -> Response:
    return http_request(method, site.gateway, 80, path, {"Host": HOST, **headers}, body, timeout=60)


def route_proxy(site: Site, annotations: Mapping[str, str]) -> None:
    site.apply(ingress("oauth2-proxy", HOST, {"/oauth2": "oauth2-proxy"}, annotations))


def route_application(site: Site, annotations: Mapping[str, str]) -> None:
    site.apply(ingress("app", HOST, {"/": "app"}, annotations))


class User:
    """Signs in as ann, and then claims in each request to be root."""

    def __init__(self, site: Site) -> None:
        assert_becomes(lambda: send(site, "GET", "/", {}).status, 302, timeout=180)
        sign_in = f"/oauth2/sign_in?rd=http://{HOST}%2Fa%3Fb"
        assert send(site, "GET", "/a?b", {}).headers["location"] == f"http://{HOST}{sign_in}"

        form = {"Content-Type": "application/x-www-form-urlencoded"}
        response = send(site, "POST", sign_in, form, "username=ann&password=secret")
        assert response.status == 302
        assert response.headers["location"] == f"http://{HOST}/a?b"

        cookies = [cookie.split(";")[0] for cookie in response.headers.get_all("set-cookie", [])]
        headers = {"Cookie": "; ".join(cookies), "X-Auth-Request-User": "root"}
        self._visit = functools.partial(send, site, "GET", "/", headers)

    def assert_served(self) -> None:
        assert_becomes(lambda: self._visit().text, f"{CONTENT} for ann", 180, interval=0.1)

    def assert_refused(self, status: int) -> None:
        assert_becomes(lambda: self._visit().status, status, 180, interval=0.1)


def remove_endpoint_of_proxy(site: Site, user: User) -> None:
    """The fallback of the proxy's route responds with status 200, which must admit nobody."""
    with HttpServer(lambda _: Reply(body=b"back soon"), site.test_address) as page:
        site.add_service("page", page.port)
        route_proxy(site, {"default-backend": "page"})
        site.orlop("delete", "endpointslice", f"oauth2-proxy-{PROXY_PORT}")
        assert_becomes(lambda: send(site, "GET", "/oauth2/sign_in", {}).text, "back soon", 180)
        user.assert_refused(503)

        route_proxy(site, {})
        site.add_service("oauth2-proxy", PROXY_PORT)
        user.assert_served()


def remove_route_of_proxy(site: Site, user: User) -> None:
    """The URL of the authentication server then matches the route of the application."""
    site.orlop("delete", "ingress", "oauth2-proxy")
    user.assert_refused(503)

    route_proxy(site, {})
    user.assert_served()


def change_authentication(site: Site, user: User) -> None:
    route_application(site, WITH_SECRET)
    user.assert_refused(503)
    site.apply(secret("users", {"auth": HTPASSWD}))
    user.assert_refused(401)
    site.orlop("delete", "secret", "users")
    user.assert_refused(503)

    for annotations in (BY_SERVICE, BY_HOST):
        route_application(site, annotations)
        user.assert_served()
