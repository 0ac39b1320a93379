"""Redis takes its password as an argument, so many of Coolify's templates have it in `command`.

Compare Rancher's CVE-2021-36782.
"""

import pytest

from lab.app import App
from lab.waiting import wait_until
from trials.security.tenants import create_tenant

PROJECT = """
services:
  cache:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: [sh, -c, "exec sleep 3600", "--requirepass", "${SERVICE_PASSWORD_REDIS}"]
"""


@pytest.mark.xfail(
    raises=AssertionError,
    reason="a stored variable is kept in a Secret only if it is used in `environment`",
)
def test_viewer_reads_password(app: App) -> None:
    """The role `view` cannot read a generated password, which `orlop env list` hides from it."""
    viewer = create_tenant(app.namespace, "view")
    app.write_compose(PROJECT)
    app.deploy("--wait=none")
    wait_until(lambda: app.pods("cache"), "the service has a pod")
    password = app.orlop("env", "list", "--show-values").stdout.split()[-1]

    for resource in ("apps", "controllerrevisions", "deployments", "pods"):
        assert password not in viewer.orlop("get", resource, "-o", "json").stdout, resource
