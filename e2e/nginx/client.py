"""Sends the requests of cases.py, and reduces each response to the parts that are compared."""

import dataclasses
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab.traffic import Response, http_request

COMPARED_HEADERS = (
    "location",
    "www-authenticate",
    "x-custom",
    "access-control-allow-origin",
    "access-control-allow-credentials",
    "access-control-expose-headers",
)
PREFLIGHT_HEADERS = (
    "access-control-allow-methods",
    "access-control-allow-headers",
    "access-control-max-age",
)
NO_RESPONSE = "no response"
# A longer body is only announced, so that its refusal is not lost with the connection.
LONGEST_BODY = 1024


@dataclasses.dataclass
class Client:
    """A client of the proxy at an address."""

    address: str
    credentials: Path

    def outcome(self, host: str, request: str) -> str:
        """Sends a request. Of several requests at once, it returns only how the outcomes vary."""
        first_word, repeated = request.split(" ", 1)
        if not first_word.endswith("x"):
            return describe(self._send(host, request), is_preflight=first_word == "OPTIONS")

        if "ISSUED" in repeated:
            first_visit = self._send(host, repeated.replace("ISSUED", "a=b"))
            cookie = first_visit.headers.get("set-cookie", "a=b").split("; ")[0]
            repeated = repeated.replace("ISSUED", cookie)

        count = int(first_word.removesuffix("x"))
        with ThreadPoolExecutor(count) as pool:
            outcomes = set(pool.map(lambda _: self.outcome(host, repeated), range(count)))
        return ", ".join(sorted(outcome.split(" backend")[0] for outcome in outcomes))

    def _send(self, host: str, request: str) -> Response:
        first_line, *header_lines = request.split(" | ")
        *scheme, method, path = first_line.split(" ")
        headers = {"Host": host, **dict(line.split(": ") for line in header_lines)}
        length = int(headers.get("Content-Length", 0))
        body = "x" * length if length <= LONGEST_BODY else None

        tls = self._tls(certificate=scheme[0].partition(":")[2]) if scheme else None
        port = 443 if tls else 80
        return http_request(method, self.address, port, path, headers, body, tls=tls, timeout=30)

    def _tls(self, certificate: str) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        if certificate:
            stem = self.credentials / certificate
            context.load_cert_chain(f"{stem}.crt", f"{stem}.key")
        return context


def describe(response: Response, is_preflight: bool) -> str:
    if response.status == 0:
        return f"{NO_RESPONSE}: {response.text}"

    words = [str(response.status)]
    for name in COMPARED_HEADERS + (PREFLIGHT_HEADERS if is_preflight else ()):
        if name in response.headers:
            words.append(f"{name}={response.headers[name].replace(', ', ',')}")

    # Each proxy has its own values for cookies, and its own error pages.
    if "set-cookie" in response.headers:
        cookie, *attributes = response.headers["set-cookie"].split("; ")
        words += [cookie.split("=")[0], *sorted(attributes)]
    if response.text.startswith("backend"):
        words.append(response.text)
    return " ".join(words)
