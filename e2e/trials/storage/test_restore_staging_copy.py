"""The team wants a staging copy of production.

In other products, such a copy has claimed the volume of the original (velero #2494, #7146).
"""

from lab.app import App
from lab.commands import Result
from trials.storage.backups import Backups

PROJECT = """
services:
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: [httpd, -f, -p, "8000", -h, /data]
    expose: [8000]
    volumes: ["data:/data"]
    environment: {RELEASE: "%s"}
volumes: {data: {}}
"""


def test_restore_staging_copy(app: App, backups: Backups) -> None:
    """A copy gets the data and shares nothing with production. It can be deployed and refreshed."""
    api = app.cluster.api
    staging_shell = app.compose.bind("-n", "staging", "exec", "-T", "web", "sh", "-c")

    def write_and_copy(page: str) -> Result:
        app.shell("web", f"echo {page} >/data/index.html; sync -f /data")
        backups.create()
        return backups.restore_data(f"app/{app.name}", "-n", app.name, "--to-namespace", "staging")

    app.write_compose(PROJECT % "production")
    app.deploy("--host", app.host)
    production_pods = app.pod_names("web")

    assert "Ingress/web is left out" in write_and_copy("monday").output
    assert staging_shell("cat /data/index.html").output == "monday"

    # The copy has its own volume.
    assert len(api.items("/api/v1/persistentvolumes")) == 2
    staging_shell("echo test >/data/index.html; sync -f /data")
    assert app.shell("web", "cat /data/index.html") == "monday"

    # A deployment of the copy does not take the host name of production.
    app.write_compose(PROJECT % "next")
    app.deploy("-n", "staging")
    assert api.items("/apis/networking.k8s.io/v1/namespaces/staging/ingresses") == []

    # A refresh changes only the data.
    write_and_copy("tuesday")
    assert staging_shell("cat /data/index.html").output == "tuesday"
    assert staging_shell("echo $RELEASE").output == "next"
    assert app.pod_names("web") == production_pods
