"""An App contains a RoleBinding for its author, who later loses all permissions."""

import pytest

from lab.cluster import Namespace
from lab.manifests import manifest
from lab.waiting import assert_stays
from trials.images.builds import ORLOP_API
from trials.security.tenants import can_read, create_tenant, role_binding


@pytest.mark.gate
def test_app_restores_revoked_access(namespace: Namespace) -> None:
    """The App does not create the deleted RoleBinding again."""
    leaver = create_tenant(namespace, "admin", "leaver")
    namespace.orlop("create", "secret", "generic", "crown", "--from-literal=key=jewels")
    binding = role_binding(namespace, "metrics", "admin", account="leaver")
    spec = {"objects": [binding], "rollout": {"observationSeconds": 0}}

    apps = namespace.path("apps", ORLOP_API)
    response = leaver.api.request("POST", apps, manifest(ORLOP_API, "App", "shop", spec))
    if response.status == 403:
        # Refusing such an App is safe too.
        return
    assert response.status == 201
    namespace.orlop("rollout", "status", "app/shop")
    assert namespace.api.get(f"{apps}/shop")["status"]["phase"] == "Succeeded"

    warnings = namespace.kubectl("delete", "rolebindings", "--all").stderr
    assert "app/shop" in warnings
    assert_stays(lambda: can_read(leaver, "secrets/crown"), False, seconds=10)
