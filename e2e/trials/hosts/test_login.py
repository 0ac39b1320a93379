"""Personal logins and the logins of CI jobs (k3s#2342)."""

from pathlib import Path

import pytest

from lab import images, needs
from lab.commands import Result
from lab.hosts import Lab, Labs
from lab.waiting import assert_becomes, eventually
from trials.hosts.laptop import root_at

pytestmark = pytest.mark.needs("sshd")

AUDIT_POLICY = """
apiVersion: audit.k8s.io/v1
kind: Policy
rules: [{level: Metadata, resources: [{group: "", resources: [configmaps]}]}]
"""
SERVER_CONFIG = """
audit-policy-file: /etc/orlop/audit.yaml
audit-log-path: /var/lib/orlop/audit.log
"""
AS_ADA = "--kubeconfig=/var/lib/ada"
AS_CI = "--kubeconfig=/var/lib/ci"


def test_login(labs: Labs, work: Path) -> None:
    """Root of a server gets a revocable login outside of system:masters, and CI one namespace."""
    lab = labs.internet("a=public laptop=home", with_orlop=True)
    lab["a"].shell("mkdir -p /etc/orlop; cat >/etc/orlop/audit.yaml", stdin=AUDIT_POLICY)
    lab["a"].shell("cat >/etc/orlop/config.yaml", stdin=SERVER_CONFIG)
    lab.add_nodes("a")

    identity = lab.laptop.orlop("auth", "whoami").output
    assert "system:orlop:login:" in identity
    assert "system:masters" not in identity

    check_person(lab)
    check_interrupted_login(lab)
    check_ci_job(lab, work / "shop")
    check_rotation(lab)


def assert_refused(result: Result, text: str) -> None:
    assert not result.ok
    assert text in result.output


def check_person(lab: Lab) -> None:
    """A login shows in the audit log, and its revocation also ends its watches."""
    orlop = lab.laptop.orlop
    for _ in range(2):
        orlop("login", root_at(lab["a"]), "--name=ada", AS_ADA)
    assert orlop("login", "list").output.count(" ada ") == 1

    orlop("create", "configmap", "by-ada", AS_ADA)
    audit_log = lab["a"].path(lab["a"].server_dir / "audit.log")
    for attempt in eventually(10):
        with attempt:
            assert "system:orlop:login:ada" in audit_log.read_text()

    disguise = ["--as=someone", "--as-group=system:masters"]
    result = orlop("login", "ci", "hidden", "-n", "default", *disguise, AS_ADA, check=False)
    assert_refused(result, "impersonation")

    with orlop.start("get", "configmaps", "--watch", AS_ADA) as watch:
        watch.wait_for_output("by-ada")
        orlop("login", "revoke", "ada")
        watch.wait(timeout=10, check=False)
    assert_refused(orlop("get", "configmaps", AS_ADA, check=False), "orlop login")


def check_interrupted_login(lab: Lab) -> None:
    """A login that was killed can be repeated, and what it has left can be revoked."""
    orlop = lab.laptop.orlop
    for seconds in (0.1, 0.3, 0.6):
        as_eve = f"--kubeconfig=/var/lib/eve-{seconds}"
        login = ["login", root_at(lab["a"]), "--name=eve", as_eve]
        kill_later = lab.laptop.run.bind("timeout", "--foreground", "--signal=KILL", str(seconds))
        kill_later(needs.orlop_binary(), *login, check=False)

        orlop(*login)
        assert "system:orlop:login:eve" in orlop("auth", "whoami", as_eve).output

    orlop("login", "revoke", "eve")
    assert " eve " not in orlop("login", "list").output


def check_ci_job(lab: Lab, project: Path) -> None:
    """A CI job builds and deploys in its namespace, and reads no other namespace."""
    orlop = lab.laptop.orlop
    lab.laptop.path("/var/lib/ci").write_text(orlop("login", "ci", "deploy", "-n", "shop").stdout)

    project.mkdir()
    (project / "compose.yaml").write_text("services: {web: {build: .}}\n")
    (project / "Dockerfile").write_text('FROM box:1\nCOPY compose.yaml /\nCMD ["sleep", "3600"]\n')
    with images.busybox().archive() as archive:
        orlop("image", "load", archive, "-n", "shop", AS_CI)
    orlop("deploy", "-n", "shop", AS_CI, cwd=project)

    for command in ("get secrets -n default", "login list", "login ci other -n default"):
        assert_refused(orlop(*command.split(), AS_CI, check=False), "Forbidden")


def check_rotation(lab: Lab) -> None:
    """A login that is used survives the replacement of the CA. An unused login ends with it."""
    orlop = lab.laptop.orlop
    view = orlop.bind("config", "view", "--raw", "-o", "json")
    before = view().json()["users"]
    orlop("key", "rotate", "ca", "--wait")
    assert view().json()["users"] != before

    # Until the previous CA is gone, a command of the CI job would renew its certificate.
    orlop("key", "prune", "ca")
    authorities = orlop.bind("get", "--raw", "/orlop/v1/ca")
    assert_becomes(lambda: authorities().stdout.count("BEGIN CERTIFICATE"), 1, interval=1)

    assert_refused(orlop("get", "pods", AS_CI, check=False), "orlop login")
    orlop("get", "nodes")
    as_admin = "--kubeconfig=/var/lib/orlop/kubeconfig"
    for attempt in eventually(10):
        with attempt:
            assert lab["a"].orlop("get", "nodes", as_admin, check=False).ok
