"""An App names its own namespace (velero #80), and publishes a port (velero #354)."""

from lab.app import App
from trials.storage.backups import Backups

PROJECT = """
services:
  db:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: [httpd, -f, -p, "8000", -h, /data]
    ports: ["18354:8000"]
    volumes: ["data:/data"]
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: [sleep, infinity]
    environment:
      URL: "postgres://app@db.NAMESPACE:8000/orders"
      PEERS: "db.NAMESPACE.svc,db.NAMESPACE.svc.cluster.local.:8000"
      SITE: "https://db.NAMESPACE.example.com/"
      DATABASE: "NAMESPACE"
volumes: {data: {}}
"""


def test_restore_staging_references(app: App, backups: Backups) -> None:
    """A copy names its own Services, keeps names that only resemble them, and publishes no port."""
    app.write_compose(PROJECT.replace("NAMESPACE", app.name))
    app.deploy()
    backups.create()

    backups.restore_data(f"app/{app.name}", "-n", app.name, "--to-namespace", "staging")

    for service in app.cluster.api.items("/api/v1/namespaces/staging/services"):
        assert service["spec"]["type"] == "ClusterIP"
        assert not service["spec"].get("externalIPs")

    lines = app.compose("-n", "staging", "exec", "-T", "web", "env").stdout.splitlines()
    variables = dict(line.split("=", 1) for line in lines)
    assert variables["URL"] == "postgres://app@db.staging:8000/orders"
    assert variables["PEERS"] == "db.staging.svc,db.staging.svc.cluster.local.:8000"
    assert variables["SITE"] == f"https://db.{app.name}.example.com/"
    assert variables["DATABASE"] == app.name
