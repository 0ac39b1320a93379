"""The servers behind Orlop's gateway and behind nginx, and the credentials of all parties."""

import functools
import hashlib
import ssl
import time
import urllib.parse
from pathlib import Path

from lab.commands import run
from lab.http_server import HttpServer, Reply, Request

SERVICES = ("web", "next", "auth", "secure", "mutual")
# Headers of a request that a backend repeats in its response.
ECHOED_HEADERS = ("host", "authorization", "x-user", "x-forwarded-prefix", "ssl-client-subject-dn")
NEW_CERTIFICATE = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"


def write_credentials(folder: Path) -> None:
    """Writes NAME.crt and NAME.key for each party, and the htpasswd file `users`."""

    def issue(name: str, *flags: str) -> None:
        files = ["-out", f"{name}.crt", "-keyout", f"{name}.key"]
        run(*NEW_CERTIFICATE.split(), "-subj", f"/CN={name}", *files, *flags, cwd=folder)

    def issue_below(issuer: str, name: str, is_ca: bool = False) -> None:
        signer = ["-CA", f"{issuer}.crt", "-CAkey", f"{issuer}.key"]
        constraints = f"basicConstraints=critical,CA:{str(is_ca).upper()}"
        issue(name, *signer, "-addext", constraints, "-addext", f"subjectAltName=DNS:{name}")

        # A client must also present the intermediate certificates.
        if issuer != "ca":
            with (folder / f"{name}.crt").open("a") as chain:
                chain.write((folder / f"{issuer}.crt").read_text())

    issue("ca")
    issue("stranger")
    issue("server", "-addext", "subjectAltName=DNS:*.example")
    for name in ("alice", "bob", "backend"):
        issue_below("ca", name)
    for depth, issuer in [(1, "ca"), (2, "intermediate-1")]:
        issue_below(issuer, f"intermediate-{depth}", is_ca=True)
        issue_below(f"intermediate-{depth}", f"depth-{depth}")

    (folder / "users").write_text("admin:" + run("openssl", "passwd", "-apr1", "password").stdout)


def backend(service: str, address: str, credentials: Path) -> HttpServer:
    """Returns the server of a Service. `secure` uses TLS, and `mutual` also verifies its client."""
    tls = None
    if service in ("secure", "mutual"):
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(credentials / "backend.crt", credentials / "backend.key")
        if service == "mutual":
            tls.verify_mode = ssl.CERT_REQUIRED
            tls.load_verify_locations(credentials / "ca.crt")

    respond = functools.partial(echo, service)
    return HttpServer(respond, address, tls=tls, keep_alive=True, early_path="/early")


def echo(service: str, request: Request) -> Reply:
    """Describes the request. The Service `auth` takes its status from the header X-Token."""
    if request.path.startswith("/slow"):
        time.sleep(4)

    headers = request.headers
    words = ["backend", service, request.path]
    words += [f"{name}={headers[name]}" for name in ECHOED_HEADERS if name in headers]
    # nginx adds a reason to FAILED, and can escape a certificate differently.
    words += [result.split(":")[0] for result in headers.get_all("ssl-client-verify", [])]
    for certificate in headers.get_all("ssl-client-cert", []):
        words.append(hashlib.sha256(urllib.parse.unquote_to_bytes(certificate)).hexdigest()[:8])
    body = " ".join(words).encode()

    if service != "auth":
        return Reply(body=body)

    # X-User reaches the application, which thereby shows what the authentication server received.
    realm = headers.get("x-realm", "-")
    redirect = headers.get("x-auth-request-redirect", "-")
    user = {"X-User": f"{request.method} {realm} {redirect}"}
    return Reply(int(headers.get("x-token", 401)), body, user)
