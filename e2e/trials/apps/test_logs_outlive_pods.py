"""A service crashes, fills a log file, is replaced, and is removed.

stern showed no lines of ended containers (stern/stern#36), repeated lines when it resumed
(stern/stern#229), and stopped at a rotation (stern/stern#287).
"""

from lab.app import App
from lab.waiting import assert_becomes, assert_stays, eventually

# The filler is larger than the 10 MiB of one log file.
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
        echo mark-start-%(release)d
        until [ -e /tmp/crash ]; do sleep 0.2; done
        rm /tmp/crash
        yes $$(printf %%04000d 0) | head -n 3000
        echo mark-crash
        exit 1
"""
MARKS = ["mark-start-1", "mark-crash", "mark-start-1", "mark-start-2"]

ROLE_WITHOUT_LOGS = """
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: no-logs}
rules: [{apiGroups: ["", orlop.dev], resources: [pods, apps], verbs: [get, list, watch]}]
"""


def marks(output: str) -> list[str]:
    return [word for word in output.split() if word.startswith("mark-")]


def test_logs_outlive_pods(app: App) -> None:
    """Each line is found once and in order, but not without the permission for `pods/log`."""
    logs = app.orlop.bind("logs", "-n", app.name)
    search = logs.bind("--grep", "^mark-", f"app/{app.name}")
    app.write_compose(PROJECT % {"release": 1})
    app.deploy()
    [first_pod] = app.pod_names("web")

    with app.compose.start("logs", "-f", "--grep", "^mark-") as follower:
        app.shell("web", "touch /tmp/crash")
        assert_becomes(lambda: marks(search().output), MARKS[:3], interval=2)

        app.write_compose(PROJECT % {"release": 2})
        app.deploy()
        assert_becomes(lambda: app.cluster.api.find(app.namespace.path(f"pods/{first_pod}")), None)
        assert_becomes(lambda: marks(follower.output), MARKS, 10)
        assert_stays(lambda: marks(follower.output), MARKS, seconds=2)

    assert marks(search().output) == MARKS
    assert marks(logs(first_pod, "--tail", "2").output) == MARKS[1:3]
    assert marks(search("--until", "1h").output) == []

    # An unknown container is an error, but a container without matching lines is not.
    result = search("-c", "wbe", check=False)
    assert result.status == 1
    assert "choose one of: web" in result.output
    assert marks(search("-c", "web", "--until", "2d").output) == []

    app.namespace.apply(ROLE_WITHOUT_LOGS)
    app.namespace.kubectl("create", "rolebinding", "no-logs", "--role=no-logs", "--user=ann")
    for attempt in eventually(10):
        with attempt:
            assert "pods/log" in search("--as", "ann", check=False).output
    result = logs("--grep", "^mark-", first_pod, "--as", "ann", check=False)
    assert result.status == 1
    assert marks(result.output) == []

    app.compose("down")
    assert marks(app.compose("logs", "--grep", "^mark-").output) == MARKS
