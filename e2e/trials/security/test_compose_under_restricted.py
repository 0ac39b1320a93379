"""The first step of "Harden a cluster" in SECURITY.md."""

from lab.app import App
from trials.security.tenants import enforce_restricted

PROJECT = """
services:
  web:
    image: box:1
    restart: always
    user: "1000:1000"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
"""


def test_compose_under_restricted(app: App) -> None:
    """A service that asks for no privilege runs in a namespace that enforces `restricted`."""
    enforce_restricted(app.namespace)
    app.write_compose(PROJECT)
    app.deploy("--wait=ready")
