"""A LAN interface bypasses NetworkPolicies and the source filter, so administrators grant it."""

import pytest

from lab.api import MERGE_PATCH
from lab.hosts import Host
from trials.lan.objects import annotations, definition, macvlan, pod
from trials.lan.pods import LanPods
from trials.lan.segments import Segment
from trials.security.tenants import POD_SECURITY_LABEL, create_tenant

pytestmark = pytest.mark.needs("dnsmasq")


@pytest.mark.gate
def test_edit_role(pods: LanPods, lan: Segment, first: Host) -> None:
    """The role `edit` can use the definitions of its namespace, but not create or change them."""
    tenant = create_tenant(pods.namespace, "edit")
    response = tenant.api.request("POST", pods.definitions, definition("home", macvlan(lan)))
    assert response.status == 403

    pods.define(macvlan(lan))
    patch = {"spec": {"config": "{}"}}
    assert tenant.api.request("PATCH", f"{pods.definitions}/home", patch, MERGE_PATCH).status == 403

    tenant.api.create(tenant.path("pods"), pod("web", first))
    pods.wait_for_interface("web")


def test_other_namespace(pods: LanPods, lan: Segment, first: Host) -> None:
    """A pod cannot use a definition of another namespace.

    Even with namespace isolation, Multus allows the definitions in `default`.
    https://github.com/antrea-io/antrea/issues/8400
    """
    pods.namespace.cluster.namespace("default").apply(definition("office", macvlan(lan)))
    pods.assert_refused(pod("one", first, "office"), "office")

    # Nor may the pod get a definition that only has the same name.
    pods.define(macvlan(lan), "office")
    refusal = "namespace|default/office"
    pods.assert_refused(pod("two", first, "default/office"), refusal)
    pods.assert_refused(pod("three", first, {"name": "office", "namespace": "default"}), refusal)


def test_baseline(pods: LanPods, lan: Segment, first: Host) -> None:
    """The Pod Security level `baseline` refuses the annotation, also on an existing pod."""
    namespace = pods.namespace
    pods.define(macvlan(lan))
    namespace.kubectl(
        "label", "--overwrite", "namespace", namespace.name, f"{POD_SECURITY_LABEL}=baseline"
    )

    response = pods.api.request("POST", namespace.path("pods"), pod("web", first))
    assert response.status == 403
    assert "baseline" in response.json()["message"]

    # Pod Security ignores most changes of metadata, but the next sandbox would get the interface.
    pods.create(pod("plain", first, networks=None))
    patch = {"metadata": {"annotations": annotations("home")}}
    response = pods.api.request("PATCH", namespace.path("pods/plain"), patch, MERGE_PATCH)
    assert response.status in (403, 422)
