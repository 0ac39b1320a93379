"""The application crashed in the night, and was restarted."""

from lab.app import App
from lab.waiting import assert_becomes, assert_stays, eventually

PROJECT = """
services:
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command:
      - sh
      - -c
      - |
        echo listening
        until [ -e /tmp/crash ]; do sleep 0.2; done
        rm /tmp/crash
        echo Traceback
        exit 1
"""
LINES = ["listening", "Traceback", "listening"]


def test_logs_before_crash(app: App) -> None:
    """`compose logs` continues through the restarts of a container, as in Docker."""
    app.write_compose(PROJECT)
    app.deploy()

    app.shell("web", "touch /tmp/crash")
    for attempt in eventually():
        with attempt:
            container = app.pods("web")[0]["status"]["containerStatuses"][0]
            assert container["restartCount"] > 0
            assert "running" in container["state"]

    logs = app.compose.bind("logs", "--no-log-prefix")
    assert_becomes(lambda: logs("web").output.split(), LINES, 10)
    assert logs("-n", "2", "web").output.split() == LINES[-2:]

    with logs.start("-f", "web") as follower:
        assert_becomes(lambda: follower.output.split(), LINES, 10)
        assert_stays(lambda: follower.output.split(), LINES, seconds=4)
