"""Access reviews that name a subresource in the field `resource`.

At its start, prometheus-operator asks whether it may update "prometheuses/status". After a no, it
starts no Prometheus. Kubernetes joins resource and subresource, and compares the rule with that.
"""

import json

import pytest

from lab.cluster import Namespace

PERMISSIONS = """
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: operator}
rules:
- apiGroups: [monitoring.coreos.com]
  resources: [prometheuses, prometheuses/status]
  verbs: ['*']
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: operator}
subjects: [{kind: User, name: operator}]
"""


def may_update(namespace: Namespace, **resource: str) -> bool:
    """Returns the answer to the operator's review of its own access."""
    attributes = {"namespace": namespace.name, "verb": "update", "group": "monitoring.coreos.com"}
    review = {
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": attributes | resource},
    }
    create = namespace.kubectl.bind("create", "--as=operator", "--validate=false", "-o", "json")
    return create("-f", "-", stdin=json.dumps(review)).json()["status"]["allowed"]


@pytest.mark.gate
def test_review_resource_with_slash(namespace: Namespace) -> None:
    """A rule that names a subresource allows both of its spellings, and no other subresource."""
    namespace.apply(PERMISSIONS)

    assert may_update(namespace, resource="prometheuses", subresource="status")
    assert may_update(namespace, resource="prometheuses/status")
    assert not may_update(namespace, resource="prometheuses/scale")
