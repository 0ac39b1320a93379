"""An application exits and is restarted until its database has initialised itself (compose#374).

The usual file has only `depends_on: [db]` and `restart: always`. On a cheap host, MySQL needs 20 to
60 seconds for its first start.
"""

from lab.app import App
from trials.apps.services import is_running

PROJECT = """
x-orlop: {rollout: {observation: 10s}}
services:
  db:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: [sh, -c, "sleep 50; echo ok > /tmp/index.html; exec httpd -f -p 3306 -h /tmp"]
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: [sh, -c, "timeout 3 wget -qO /tmp/index.html db:3306 && exec httpd -f -p 8000 -h /tmp"]
    healthcheck: {test: "wget -qO- 127.0.0.1:8000", interval: 5s, start_period: 2m}
    depends_on: [db]
  proxy:
    image: box:1
    restart: always
    stop_grace_period: 1s
    depends_on: {web: {condition: service_healthy}}
"""


def test_slow_database(app: App) -> None:
    """The first deployment succeeds: exits while a dependency starts do not fail the release."""
    app.write_compose(PROJECT)

    app.deploy()
    assert app.shell("web", "cat /tmp/index.html") == "ok"
    assert is_running(app, "proxy")


def test_without_depends_on(app: App) -> None:
    """The same holds if the file does not say which service the application needs."""
    app.write_compose(PROJECT.replace("    depends_on: [db]\n", ""))

    app.deploy()
    assert app.shell("web", "cat /tmp/index.html") == "ok"
