"""Ways to keep or regain access that an administrator has taken away."""

import contextlib
import time

import pytest

from lab.cluster import Namespace
from lab.waiting import assert_becomes, assert_stays, scaled
from trials.security.tenants import can_read, create_ci_login, create_tenant

# Time within which a revocation must take effect, with a margin of one second.
REVOCATION_SECONDS = 6


@pytest.mark.gate
def test_access_outlives_grant(namespace: Namespace) -> None:
    """A watch gets no more Secrets 5 s after its RoleBinding was deleted (rancher#17724)."""
    leaver = create_tenant(namespace, "edit", "leaver")

    with leaver.api.watch(leaver.path("secrets?watch=true"), scaled(5)) as events:
        namespace.orlop("delete", "rolebinding", "leaver")
        time.sleep(REVOCATION_SECONDS)
        namespace.orlop("create", "secret", "generic", "later")

        # The watch may end, break or stay silent.
        with contextlib.suppress(OSError):
            for event in events:
                assert event["object"].get("metadata", {}).get("name") != "later"


def test_namespace_reused(namespace: Namespace) -> None:
    """A CI login has no access to a later namespace of the same name (rancher#11378)."""
    previous_owner = create_ci_login(namespace)

    namespace.orlop("delete", "namespace", namespace.name)
    namespace.cluster.create_namespace(namespace.name)
    assert_stays(lambda: can_read(previous_owner, "secrets"), False, seconds=1)

    create_ci_login(namespace)
    assert not can_read(previous_owner, "secrets")


@pytest.mark.gate
def test_login_name_reused(namespace: Namespace) -> None:
    """A revoked CI login does not work again when a new login gets its name."""
    leaked = create_ci_login(namespace)

    namespace.orlop("login", "revoke", f"{namespace.name}:job")
    create_ci_login(namespace)

    assert_becomes(lambda: can_read(leaked, "secrets"), False, timeout=5)


def test_token_of_revoked_login(namespace: Namespace) -> None:
    """A token ends with the CI login that created it, or `login revoke` warns of such tokens.

    See openshift/origin#20449.
    """
    create_tenant(namespace, "edit", "operator")
    job = create_ci_login(namespace)
    token = job.orlop("create", "token", "operator", "--duration", "8760h", check=False)
    if not token.ok:
        assert "forbidden" in token.output.lower()
        return

    thief = namespace.cluster.with_token(token.stdout.strip()).namespace(namespace.name)
    assert can_read(thief, "secrets")

    revocation = namespace.orlop("login", "revoke", f"{namespace.name}:job")
    if "token" not in revocation.output:
        assert_becomes(lambda: can_read(thief, "secrets"), False, REVOCATION_SECONDS)
