"""Some requests of a site fail, and their URLs contain IDs and tokens."""

from lab.app import App
from lab.waiting import wait_until

PROJECT = """
services:
  web:
    image: box:1
    stop_grace_period: 1s
    command: [sh, -c, "echo hello > /tmp/index.html; exec httpd -f -p 8000 -h /tmp"]
    x-orlop: {host: %(host)s, port: 8000}
"""
HISTORY_API = "history.orlop.dev/v1alpha1"


def test_failed_requests(app: App) -> None:
    """Failed requests are listed by status and path, without IDs and queries."""
    app.write_compose(PROJECT % {"host": app.host})
    app.deploy()
    wait_until(lambda: app.get().status == 200, "the site responds")

    for number in range(3):
        app.get(f"/orders/{number}?token=secret")

    path = app.namespace.path("routehistories", HISTORY_API)
    histories = wait_until(lambda: app.cluster.api.items(path), "the route has a history")

    query = f"routefailures?routes={histories[0]['owner']}&sinceSeconds=3600"
    failures = app.cluster.api.get(app.namespace.path(query, HISTORY_API))
    assert {"status": 404, "path": "/orders/*", "count": 3} in failures["failedRequests"]
