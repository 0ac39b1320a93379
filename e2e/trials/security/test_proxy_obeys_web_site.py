"""A web site makes the operator's browser send a request to `orlop proxy`.

A POST without a content type needs no preflight. If the proxy passed it on, any site could create a
privileged pod or call /orlop/v1, with the operator's permissions.
"""

import contextlib
import http.client
import json

from lab.cluster import Namespace
from lab.traffic import Response
from lab.waiting import scaled

PORT = 8001
BROWSER_HEADERS = {
    "Origin": "https://site.example",
    "Sec-Fetch-Site": "cross-site",
    "Sec-Fetch-Mode": "no-cors",
}


def test_proxy_obeys_web_site(namespace: Namespace) -> None:
    """The proxy refuses a cross-site request."""
    body = json.dumps({"metadata": {"name": "marker"}})
    connection = http.client.HTTPConnection("127.0.0.1", PORT, timeout=scaled(30))

    with namespace.orlop.start("proxy", "--port", PORT) as proxy, contextlib.closing(connection):
        proxy.wait_for_output(f":{PORT}")
        connection.request("POST", namespace.path("configmaps"), body, BROWSER_HEADERS)
        response = Response.read(connection)

    assert namespace.api.find(namespace.path("configmaps/marker")) is None, response
