"""Ingresses, the configuration of nginx that ingress-nginx makes of them, and requests to both.

Where ingress-nginx uses Lua (redirects to HTTPS, canaries, sticky cookies), directives with the
same effect stand in. A test of gateway/annotations checks that each annotation which Orlop obeys
occurs here.

A request is written as `[COUNTx] [https[:CERTIFICATE]] METHOD PATH | HEADER: VALUE | ...`.
Before the path of an Ingress, `~` means the type ImplementationSpecific, and `=` means Exact.

These words are replaced:
    CLIENT  the address of the client
    WORK    the folder with the credentials
    PASS    `proxy_pass`, with the Host header of the request
    BOTH    the servers of the Services `web` and `next`
    ISSUED  the cookie that the response to a first request has set
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

Annotations = dict[str, str]
# The Service for each path.
Paths = dict[str, str]

HTTP2_PORTS = {"grpc": 8080, "grpcs": 8443}
ROOT = {"/": "web"}
ADMIN = "Authorization: Basic YWRtaW46cGFzc3dvcmQ="
AUTH_URL = "http://auth.default.svc.cluster.local/check"
TO_HTTPS = "if ($scheme = http) { return 308 https://$host$request_uri; }"


@dataclasses.dataclass
class Case:
    """The Ingresses for the host NAME.example, and the equivalent directives of nginx."""

    ingresses: list[tuple[Paths, Annotations]]
    tls: bool
    # Directives for the blocks `server` and `http`.
    server: str
    http: str
    requests: Sequence[str]


CASES: dict[str, Case] = {}


def case(
    name: str,
    annotations: Annotations,
    nginx: str,
    *requests: str,
    paths: Paths = ROOT,
    others: Sequence[tuple[Paths, Annotations]] = (),
    server: str = "",
    http: str = "",
    tls: bool = False,
) -> None:
    """Adds a case. `nginx` has either whole locations, or the directives for the location /.

    `others` are further Ingresses for the same host.
    """
    if "location " not in nginx:
        if "proxy_pass" not in nginx and "PASS" not in nginx:
            nginx += " PASS http://web;"
        nginx = f"location / {{ {nginx} }}"

    ingresses = [*others, (paths, annotations)]
    CASES[name] = Case(ingresses, tls, server + nginx, http, requests or ["GET /"])


def auth_location(
    directives: str = "proxy_set_header X-Auth-Request-Redirect $request_uri;",
) -> str:
    return f"""
    location = /_auth {{
        internal;
        proxy_pass_request_body off;
        proxy_set_header Content-Length "";
        {directives}
        proxy_pass http://auth/check;
    }}
    """


def canary(name: str, annotations: Annotations, conditions: str, *requests: str) -> None:
    case(
        name,
        {"canary": "true", **annotations},
        f"set $to web; {conditions} PASS http://$to;",
        *requests,
        paths={"/": "next"},
        others=[(ROOT, {})],
    )


def client_certificate(
    name: str, annotations: Annotations, directives: str, location: str = "", **more: Any
) -> None:
    headers = """
    proxy_set_header ssl-client-verify $ssl_client_verify;
    proxy_set_header ssl-client-subject-dn $ssl_client_s_dn;
    """
    depth = annotations.get("auth-tls-verify-depth", 1)
    case(
        name,
        {"auth-tls-secret": "default/ca", **annotations},
        TO_HTTPS + headers + location,
        "https GET /",
        "https GET / | ssl-client-verify: SUCCESS",
        *(f"https:{client} GET /" for client in ["alice", "bob", "stranger", "depth-1", "depth-2"]),
        server=f"ssl_client_certificate WORK/ca.crt; ssl_verify_depth {depth}; {directives}",
        tls=True,
        **more,
    )


# Source ranges and authentication
case(
    "allowed",
    {"whitelist-source-range": "CLIENT, 192.0.2.0/24"},
    "allow CLIENT; allow 192.0.2.0/24; deny all;",
)
case(
    "not-allowed",
    {"allowlist-source-range": "192.0.2.0/24"},
    "allow 192.0.2.0/24; deny all;",
    "GET /",
    "GET / | X-Forwarded-For: 192.0.2.1",
)
case(
    "denied",
    {"denylist-source-range": "CLIENT", "whitelist-source-range": "CLIENT"},
    "deny CLIENT; allow CLIENT; deny all;",
)
BASIC = """
    auth_basic "Shop";
    auth_basic_user_file WORK/users;
    proxy_set_header Authorization "";
    """
for name, secret in (
    ("basic", {"auth-secret": "users", "satisfy": "any"}),
    ("basic-map", {"auth-secret": "user-map", "auth-secret-type": "auth-map"}),
):
    case(
        name,
        {"auth-type": "basic", "auth-realm": "Shop", **secret},
        BASIC,
        "GET /",
        "GET / | " + ADMIN,
        "GET / | Authorization: Basic YWRtaW46bm8=",
    )
case(
    "protected-path",
    {"auth-type": "basic", "auth-realm": "Shop", "auth-secret": "users"},
    f"location /admin {{ {BASIC} PASS http://next; }} location / {{ PASS http://web; }}",
    "GET /admin",
    "GET /admin.php",
    "GET /%61dmin",
    "GET /x/../admin",
    "GET /adm",
    paths={"~/admin": "next"},
    others=[(ROOT, {})],
)
COPY = """
    auth_request /_auth;
    auth_request_set $user $upstream_http_x_user;
    proxy_set_header X-User $user;
    PASS http://web;
    """
case(
    "forward",
    {"auth-url": AUTH_URL, "auth-response-headers": "X-User"},
    f"{auth_location()} location / {{ {COPY} }}",
    "GET /",
    *(f"GET /a?b | X-Token: {status} | X-User: root" for status in (200, 202, 302, 403, 404)),
    "POST / | X-Token: 200 | Content-Length: 5",
)
case(
    "forward-options",
    {
        "auth-url": AUTH_URL,
        "auth-response-headers": "X-User",
        "auth-method": "POST",
        "auth-proxy-set-headers": "default/auth-headers",
        "auth-request-redirect": "/home",
    },
    auth_location("""
    proxy_method POST;
    proxy_set_header X-Realm shop;
    proxy_set_header X-Auth-Request-Redirect /home;
    """)
    + f"location / {{ {COPY} }}",
    "GET / | X-Token: 200",
)
case(
    "sign-in",
    {
        "auth-url": AUTH_URL,
        "auth-signin": "https://$host/start",
        "auth-signin-redirect-param": "next",
    },
    auth_location()
    + """
    location @in { return 302 https://$host/start?next=$scheme://$http_host%2Fa; }
    location / {
        auth_request /_auth;
        error_page 401 = @in;
        PASS http://web;
    }
    """,
    "GET /a",
    "GET /a | X-Token: 403",
    "GET /a | X-Token: 200",
)
client_certificate(
    "client",
    {"auth-tls-pass-certificate-to-upstream": "true"},
    "ssl_verify_client on;",
    "proxy_set_header ssl-client-cert $ssl_client_escaped_cert;",
)
client_certificate(
    "client-sibling", {}, "ssl_verify_client on;", paths={"/admin": "next"}, others=[(ROOT, {})]
)
case(
    "client-plain",
    {"auth-tls-secret": "default/ca"},
    TO_HTTPS,
    server="ssl_client_certificate WORK/ca.crt; ssl_verify_client on;",
    tls=True,
)
client_certificate(
    "client-any", {"auth-tls-verify-client": "optional_no_ca"}, "ssl_verify_client optional_no_ca;"
)
for depth in "02":
    client_certificate(
        "client-depth-" + depth, {"auth-tls-verify-depth": depth}, "ssl_verify_client on;"
    )
client_certificate(
    "client-optional", {"auth-tls-verify-client": "optional"}, "ssl_verify_client optional;"
)
client_certificate(
    "client-name",
    {"auth-tls-match-cn": "CN=alice"},
    'ssl_verify_client on; if ($ssl_client_s_dn !~ "CN=alice") { return 403; }',
)
client_certificate(
    "client-page",
    {"auth-tls-error-page": "https://b.example/"},
    "ssl_verify_client on; error_page 495 496 = https://b.example/;",
)

# Limits
case(
    "rate",
    {"limit-rpm": "1", "limit-burst-multiplier": "2"},
    "limit_req zone=rate burst=2 nodelay;",
    *["GET /"] * 5,
    http="limit_req_zone $binary_remote_addr zone=rate:1m rate=1r/m;",
)
case(
    "rate-second",
    {"limit-rps": "1"},
    "limit_req zone=second burst=5 nodelay;",
    "60x GET /",
    http="limit_req_zone $binary_remote_addr zone=second:1m rate=1r/s;",
)
case(
    "connections",
    {"limit-connections": "2"},
    "limit_conn connections 2;",
    "6x GET /slow",
    http="limit_conn_zone $binary_remote_addr zone=connections:1m;",
)
for key in "limit-allowlist", "limit-whitelist":
    case(key, {"limit-rpm": "1", "limit-burst-multiplier": "1", key: "CLIENT"}, "", *["GET /"] * 4)
case(
    "size",
    {"proxy-body-size": "1k"},
    "client_max_body_size 1k;",
    "POST / | Content-Length: 1024",
    "POST / | Content-Length: 1025",
)
case("size-default", {}, "client_max_body_size 1m;", "POST / | Content-Length: 1048577")
case("size-zero", {"proxy-body-size": "0"}, "client_max_body_size 0;", "POST / | Content-Length: 5")
case(
    "streaming",
    {"proxy-request-buffering": "off"},
    "proxy_request_buffering off;",
    "POST /early | Content-Length: 2000",
)
case("timeout", {"proxy-read-timeout": "1"}, "proxy_read_timeout 1s;", "GET /slow")

# Paths
case(
    "types",
    {},
    """
    location = /a { PASS http://next; }
    location /b/ { PASS http://next; }
    location = /b { PASS http://next; }
    location /c { PASS http://next; }
    location / { PASS http://web; }
    """,
    *(f"GET /{path}" for path in ["a", "a/", "ab", "b", "b/", "b/c", "bc", "c", "cd", "c/d", "B"]),
    paths={"=/a": "next", "/b": "next", "~/c": "next", "/": "web"},
)
case(
    "regex",
    {"use-regex": "true"},
    """
    location ~* "^/api/[1-9][0-9]*/(.*)" { PASS http://next; }
    location ~* "^/foo/bar/[A-Z]{3}" { PASS http://next; }
    location ~* "^/foo/bar/bar" { PASS http://web; }
    location ~* "^/doc" { PASS http://web; }
    location ~* "^/" { return 404; }
    """,
    *(
        f"GET /{path}"
        for path in [
            "api/42/envelope",
            "API/1/",
            "api/0/x",
            "foo/bar/bar",
            "foo/bar/1",
            "doc",
            "DOCS",
            "x/doc",
        ]
    ),
    paths={"~/api/[1-9][0-9]*/(.*)": "next", "~/foo/bar/[A-Z]{3}": "next"},
    others=[({"/foo/bar/bar": "web", "=/doc": "web"}, {})],
)
case(
    "regex-order",
    {"whitelist-source-range": "192.0.2.0/24"},
    """
    location ~* "^/büro" { deny all; }
    location ~* "^/docs" { deny all; }
    location ~* "^/(.*)" { PASS http://web; }
    """,
    "GET /docs",
    "GET /b%C3%BCro",
    "GET /x",
    paths={"~/docs": "web", "~/büro": "web"},
    others=[({"~/(.*)": "web"}, {"use-regex": "true"})],
)
case(
    "rewrite",
    {"rewrite-target": "/$2", "x-forwarded-prefix": "/shop"},
    """
    location ~* "^/shop(/|$)(.*)" {
        rewrite "(?i)/shop(/|$)(.*)" /$2 break;
        proxy_set_header X-Forwarded-Prefix /shop;
        PASS http://web;
    }
    location / { return 404; }
    """,
    *(
        f"GET /{path}"
        for path in ["shop", "shop/", "shop/a/b?c=d", "SHOP/a", "shop/a%20b", "shop/a%3Fb", "shops"]
    ),
    paths={"~/shop(/|$)(.*)": "web"},
)
case(
    "rewrite-fixed",
    {"rewrite-target": "/index?a=1"},
    'rewrite "(?i)/" /index?a=1 break;',
    "GET /x/y",
    "GET /x?b=2",
)
case(
    "rewrite-url",
    {"rewrite-target": "https://b.example/$1"},
    'rewrite "(?i)/(.*)" https://b.example/$1 break;',
    "GET /a",
    "GET /a?b",
    paths={"~/(.*)": "web"},
)
case(
    "vhost",
    {"upstream-vhost": "inner.example"},
    "proxy_set_header Host inner.example; proxy_pass http://web;",
)

# Redirects
case("https", {}, TO_HTTPS, "GET /a?b", "POST /a", "https GET /a", tls=True)
case("https-off", {"ssl-redirect": "false"}, "", tls=True)
case("https-without-tls", {"ssl-redirect": "true"}, "")
case("https-forced", {"force-ssl-redirect": "true"}, TO_HTTPS, "GET /a")
case(
    "app-root",
    {"app-root": "/app"},
    "",
    "GET /",
    "GET /?a",
    "GET /app",
    server="if ($uri = /) { return 302 $scheme://$http_host/app; }",
)
case(
    "permanent",
    {"permanent-redirect": "https://b.example$request_uri"},
    "return 301 https://b.example$request_uri;",
    "GET /a?b",
    "POST /",
)
case(
    "permanent-code",
    {"permanent-redirect": "https://b.example", "permanent-redirect-code": "308"},
    "return 308 https://b.example;",
)
case(
    "temporal",
    {"temporal-redirect": "https://b.example", "temporal-redirect-code": "307"},
    "return 307 https://b.example;",
)
case(
    "shop",
    {"from-to-www-redirect": "true"},
    "",
    "GET /a",
    "GET /a?b | Host: www.shop.example",
    http="""
    server {
        listen 80;
        server_name www.shop.example;
        return 308 $scheme://shop.example$request_uri;
    }
    """,
)

# Canaries and sticky cookies
canary(
    "canary-header",
    {"canary-by-header": "X-Beta", "canary-by-cookie": "beta"},
    """
    if ($cookie_beta = always) { set $to next; }
    if ($http_x_beta = always) { set $to next; }
    if ($http_x_beta = never) { set $to web; }
    """,
    "GET /",
    "GET / | X-Beta: always",
    "GET / | X-Beta: 1",
    "GET / | Cookie: a=b; beta=always",
    "GET / | X-Beta: never | Cookie: beta=always",
)
canary(
    "canary-value",
    {"canary-by-header": "X-Beta", "canary-by-header-value": "1"},
    "if ($http_x_beta = 1) { set $to next; }",
    "GET / | X-Beta: 1",
    "GET / | X-Beta: always",
)
canary(
    "canary-pattern",
    {"canary-by-header": "X-Beta", "canary-by-header-pattern": "b+"},
    "if ($http_x_beta ~ b+) { set $to next; }",
    "GET / | X-Beta: abc",
    "GET / | X-Beta: ac",
)
canary(
    "canary-all",
    {"canary-weight": "1000", "canary-weight-total": "1000"},
    "set $to next;",
    *["GET /"] * 5,
)
case(
    "canary-protected",
    {"canary": "true", "canary-weight": "100"},
    BASIC + "PASS http://next;",
    "GET /",
    "GET / | " + ADMIN,
    paths={"/": "next"},
    others=[(ROOT, {"auth-type": "basic", "auth-realm": "Shop", "auth-secret": "users"})],
)
case(
    "sticky",
    {
        "affinity": "cookie",
        "session-cookie-name": "route",
        "session-cookie-path": "/a",
        "session-cookie-domain": "example",
        "session-cookie-max-age": "60",
        "session-cookie-expires": "60",
        "session-cookie-samesite": "Lax",
        "session-cookie-secure": "true",
    },
    """
    add_header Set-Cookie
        "route=1; Path=/a; Domain=example; Max-Age=60; SameSite=Lax; Secure; HttpOnly";
    """,
)
case(
    "sticky-default",
    {"affinity": "cookie", "session-cookie-expires": "60"},
    """
    add_header Set-Cookie "INGRESSCOOKIE=1; Path=/a; Max-Age=60; HttpOnly";
    PASS http://web;
    """,
    "GET /a",
    paths={"/a": "web"},
)
# The Service `both` has the endpoints of web and next.
for name, annotations, method in [
    ("balanced", {}, ""),
    ("hash", {"upstream-hash-by": "$request_uri"}, "hash $request_uri;"),
    ("sticky-endpoint", {"affinity": "cookie"}, "ip_hash;"),
]:
    case(
        name,
        annotations,
        f"PASS http://{name};",
        "30x GET / | Cookie: ISSUED",
        paths={"/": "both"},
        http=f"upstream {name} {{ {method} BOTH }}",
    )

# Backends and responses
case("backend-tls", {"backend-protocol": "HTTPS"}, "PASS https://secure;", paths={"/": "secure"})
# nginx also is the backend with HTTP/2.
for name, options in ("grpc", ""), ("grpcs", "ssl"):
    case(
        name,
        {"backend-protocol": name.upper()},
        f"location / {{ grpc_pass {name}://{name}; }}",
        paths={"/": name},
        http=f"""
        server {{
            listen {HTTP2_PORTS[name]} {options} http2;
            return 200 "backend $scheme $server_protocol";
        }}
        """,
    )
# A known difference: if a backend cannot be reached, Orlop responds with 503, and nginx with 502.
for name, server_name in ("backend-verified", "backend"), ("backend-wrong-name", "other"):
    case(
        name,
        {
            "backend-protocol": "HTTPS",
            "proxy-ssl-secret": "default/ca",
            "proxy-ssl-verify": "on",
            "proxy-ssl-name": server_name,
        },
        f"""
        proxy_ssl_trusted_certificate WORK/ca.crt;
        proxy_ssl_verify on;
        proxy_ssl_name {server_name};
        proxy_ssl_certificate WORK/alice.crt;
        proxy_ssl_certificate_key WORK/alice.key;
        proxy_ssl_session_reuse off;
        PASS https://mutual;
        """,
        paths={"/": "mutual"},
        server="error_page 502 = @failed; location @failed { return 503; }",
    )
# ingress-nginx passes TLS through before nginx sees it; the request is the same.
case(
    "passthrough",
    {"ssl-passthrough": "true"},
    "PASS https://secure;",
    "https GET /a",
    paths={"/": "secure"},
)
case("fallback", {"default-backend": "next"}, "PASS http://next;", paths={"/": "empty"})
case("headers", {"custom-headers": "default/headers"}, "add_header X-Custom yes;")
case(
    "cors",
    {
        "enable-cors": "true",
        "cors-allow-origin": "https://*.b.example",
        "cors-allow-methods": "GET, PUT",
        "cors-allow-headers": "X-A",
        "cors-expose-headers": "X-B",
        "cors-allow-credentials": "true",
        "cors-max-age": "60",
    },
    """
    add_header Access-Control-Allow-Origin $http_origin;
    add_header Access-Control-Allow-Credentials true;
    add_header Access-Control-Allow-Methods "GET, PUT";
    add_header Access-Control-Allow-Headers X-A;
    add_header Access-Control-Max-Age 60;
    add_header Access-Control-Expose-Headers X-B;
    if ($request_method = OPTIONS) { return 204; }
    """,
    "GET / | Origin: https://a.b.example",
    "OPTIONS / | Origin: https://a.b.example | Access-Control-Request-Method: PUT",
)
case(
    "cors-refused",
    {"enable-cors": "true", "cors-allow-origin": "https://b.example"},
    "",
    "GET / | Origin: https://c.example",
    "OPTIONS / | Origin: https://c.example",
)

# The tests wait for this host to know that nginx has started.
case("ready", {}, "")
