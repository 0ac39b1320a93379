"""`orlop key rotate ca` and `orlop key prune ca`, which SECURITY.md advises after a theft.

Kubernetes verifies the certificate for each request, not only for each connection.
"""

import http.client
import json

from lab.api import JSON, Api
from lab.local_cluster import LocalClusters
from lab.traffic import Response, Visitors
from lab.waiting import eventually
from trials.security.intruders import status_of_new_connection


class OpenConnection:
    """One TLS connection, which is never opened again."""

    def __init__(self, api: Api) -> None:
        self.connection = api.connect()
        self.connection.connect()
        self.connection.auto_open = 0

    def send(self, method: str, path: str, body: str | None = None) -> Response:
        """Returns the response. Its status is 0 if the server has closed the connection."""
        try:
            self.connection.request(method, path, body, {"Content-Type": JSON})
            return Response.read(self.connection)
        except (OSError, http.client.HTTPException) as error:
            return Response(0, repr(error))

    def create_object(self) -> Response:
        body = json.dumps({"metadata": {"generateName": "marker-"}})
        return self.send("POST", "/api/v1/namespaces/default/configmaps", body)


def test_pruned_ca_open_connection(clusters: LocalClusters) -> None:
    """A certificate of the pruned CA is useless, even on a connection that is already open."""
    cluster = clusters.start(hollow=True)
    thief = OpenConnection(cluster.api)
    assert thief.create_object().status == 201

    # Regular requests keep the server from closing the connection as idle.
    with Visitors(lambda: thief.send("GET", "/version"), interval=1):
        cluster.orlop("key", "rotate", "ca", "--wait")
        cluster.orlop("key", "prune", "ca")
        for attempt in eventually(interval=1):
            with attempt:
                assert status_of_new_connection(cluster, "/api/v1/secrets") in (0, 401)

    for attempt in eventually(15, interval=1):
        with attempt:
            assert thief.create_object().status != 201
