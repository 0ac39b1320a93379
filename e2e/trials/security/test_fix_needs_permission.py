"""`orlop why --fix` for a paused Deployment."""

from lab.cluster import Namespace
from lab.manifests import deployment, pod_spec
from lab.waiting import eventually
from trials.security.tenants import create_tenant


def is_paused(namespace: Namespace) -> bool:
    spec = namespace.api.get(namespace.path("deployments/held", "apps/v1"))["spec"]
    return spec.get("paused", False)


def test_fix_needs_permission(namespace: Namespace) -> None:
    """A fix changes nothing that its user may not change."""
    namespace.apply(deployment("held", pod_spec()))
    namespace.kubectl("rollout", "status", "deployment/held")
    namespace.kubectl("rollout", "pause", "deployment/held")
    namespace.kubectl("set", "env", "deployment/held", "A=b")
    for attempt in eventually():
        with attempt:
            assert "resume" in namespace.orlop("why", "deployment/held", check=False).output

    fix = ["why", "deployment/held", "--fix", "--yes"]
    viewer = create_tenant(namespace, "view")
    assert not viewer.orlop(*fix, check=False).ok
    assert is_paused(namespace)

    # The rollout need not finish within the timeout.
    namespace.orlop(*fix, "--timeout", "5s", check=False)
    assert not is_paused(namespace)
