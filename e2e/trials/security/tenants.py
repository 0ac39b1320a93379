"""Users with limited permissions: tenants of one namespace, and the logins of CI jobs.

A user is represented by a `Namespace` whose `api`, `orlop` and `kubectl` have their credentials.
"""

import base64
import tempfile
from pathlib import Path

from lab.api import Object
from lab.cluster import Cluster, Namespace
from lab.waiting import wait_until

RBAC = "rbac.authorization.k8s.io/v1"
POD_SECURITY_LABEL = "pod-security.kubernetes.io/enforce"


def role_binding(namespace: Namespace, name: str, role: str, account: str) -> Object:
    """Returns a RoleBinding that gives a ClusterRole to a ServiceAccount of the namespace."""
    return {
        "apiVersion": RBAC,
        "kind": "RoleBinding",
        "metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": namespace.name}],
    }


def create_tenant(namespace: Namespace, role: str, name: str = "tenant") -> Namespace:
    """Creates a ServiceAccount that has a ClusterRole in this namespace, and nothing else."""
    api = namespace.api
    api.create(namespace.path("serviceaccounts"), {"metadata": {"name": name}})
    api.create(namespace.path("rolebindings", RBAC), role_binding(namespace, name, role, name))
    request = api.create(namespace.path(f"serviceaccounts/{name}/token"), {"spec": {}})

    tenant = namespace.cluster.with_token(request["status"]["token"]).namespace(namespace.name)
    wait_until(lambda: can_read(tenant, "pods"), f"{name} has the role {role}")
    return tenant


def create_ci_login(namespace: Namespace, name: str = "job") -> Namespace:
    """Creates a CI login, and its namespace if that does not exist."""
    job = _log_in(namespace, name).namespace(namespace.name)
    wait_until(lambda: can_read(job, "secrets"), "the CI login works")
    return job


def create_preview(production: Namespace, ttl_seconds: int = 3600) -> Namespace:
    """Creates the login `job` for previews, which then creates the namespace PRODUCTION-pr-1."""
    preview = _log_in(production, "job", "--previews").namespace(f"{production.name}-pr-1")
    metadata = {"name": preview.name, "annotations": {"orlop.dev/ttl-seconds": str(ttl_seconds)}}
    preview.api.create("/api/v1/namespaces", {"metadata": metadata})
    wait_until(lambda: can_read(preview, "serviceaccounts/default"), "the preview can have pods")
    return preview


def can_read(user: Namespace, resource: str) -> bool:
    return user.api.request("GET", user.path(resource)).status == 200


def secret_values(user: Namespace, field_selector: str = "") -> str:
    """Returns the decoded values of the Secrets in a namespace, separated by line breaks."""
    secrets = user.api.items(user.path(f"secrets?fieldSelector={field_selector}"))
    values = [value for secret in secrets for value in secret.get("data", {}).values()]
    return b"\n".join(map(base64.b64decode, values)).decode(errors="replace")


def enforce_restricted(namespace: Namespace) -> None:
    """Makes a namespace enforce the strictest Pod Security level."""
    patch = {"metadata": {"labels": {POD_SECURITY_LABEL: "restricted"}}}
    namespace.api.patch(f"/api/v1/namespaces/{namespace.name}", patch)


def _log_in(namespace: Namespace, name: str, *flags: str) -> Cluster:
    login = namespace.orlop("login", "ci", name, "-n", namespace.name, *flags)
    with tempfile.NamedTemporaryFile("w", prefix="kubeconfig-", delete=False) as file:
        file.write(login.stdout)
    return Cluster(Path(file.name))
