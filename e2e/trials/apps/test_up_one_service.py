"""A script deploys one service, while the file also has changes of other services.

See docker/compose#1397 and docker/compose#9427.
"""

from lab.app import App

PROJECT = """
services:
  db:
    image: box:1
    restart: always
    stop_grace_period: 1s
    environment: {VERSION: "%(version)d"}
  web:
    build: .
    restart: always
    stop_grace_period: 1s
    environment: {VERSION: "%(version)d"}
    depends_on: [db]
"""


def test_up_one_service(app: App) -> None:
    """`up --no-deps SERVICE` leaves the other services alone, and its flags work as in Docker."""
    app.write("Dockerfile", "FROM box:1\nENV BUILT=yes\n")
    app.write_compose(PROJECT % {"version": 1})
    result = app.compose("up", "--no-build", check=False)
    assert result.status == 1
    assert "compose build" in result.output

    app.compose("build")
    app.compose("up", "-d", "--no-build", "--pull", "never")
    database_pods = app.pod_names("db")

    app.write_compose(PROJECT % {"version": 2})
    app.compose("pull")
    app.compose("up", "-d", "--no-deps", "--scale", "web=2", "web")
    web_pods = app.pod_names("web")
    assert len(web_pods) == 2
    assert app.shell("db", "echo $VERSION") == "1"
    assert app.shell("web", "echo $VERSION") == "2"

    app.compose("up", "-d", "--no-deps", "--force-recreate", "-t", "5", "web")
    [recreated] = app.pod_names("web")
    assert recreated not in web_pods
    assert app.pod_names("db") == database_pods

    app.compose("up", "-d")
    assert app.pod_names("web") == [recreated]
