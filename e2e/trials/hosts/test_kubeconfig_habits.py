"""Logins and their renewal on a laptop whose owner has arranged the kubeconfig and SSH."""

import json
import os

import pytest

from lab.api import Object
from lab.hosts import Lab, Labs
from trials.hosts.laptop import root_at

pytestmark = pytest.mark.needs("sshd")

OTHER_CLUSTER: Object = {
    "apiVersion": "v1",
    "kind": "Config",
    "clusters": [{"name": "work", "cluster": {"server": "https://192.0.2.1"}}],
    "users": [{"name": "work", "user": {"token": "of-another-cluster"}}],
    "contexts": [{"name": "work", "context": {"cluster": "work", "user": "work"}}],
}
CONTEXTS = ("one", "two")


class Kubeconfig:
    """A file on the laptop, and commands that use it."""

    def __init__(self, lab: Lab, name: str) -> None:
        self.path = lab.laptop.folder / name
        flag = f"--kubeconfig={self.path}"
        self.login = lab.laptop.orlop.bind("login", root_at(lab["a"]), flag)
        self.get_nodes = lab.laptop.orlop.bind("get", "nodes", flag)
        self.set_context = lab.laptop.orlop.bind("config", "set-context", flag)
        self.view = lab.laptop.orlop.bind("config", "view", "--raw", "-o", "json", flag)

    def users(self) -> list[Object]:
        return self.view().json()["users"]

    def credentials(self, *flags: str) -> Object:
        return self.view("--minify", *flags).json()["users"][0]["user"]


def test_kubeconfig_habits(labs: Labs) -> None:
    """A login and its renewal keep what the owner of the kubeconfig has arranged."""
    lab = labs.internet("a=public laptop=home", with_orlop=True)
    lab.add_nodes("a")
    for name in ("plain", "linked", "owned", "listed"):
        Kubeconfig(lab, name).login("--name", name)
    for name in CONTEXTS:
        Kubeconfig(lab, "shared").login("--name", name, "--context", name)

    # After the rotation, the next command with each login renews its certificate.
    lab.laptop.orlop("key", "rotate", "ca", "--wait")
    check_plain_renewal(lab)
    check_renewal_as_root(lab)
    check_renewal_in_list(lab)
    check_parallel_renewals(lab)
    check_renewal_through_link(lab)

    check_login_through_link(lab)
    check_second_login(lab)
    check_login_with_remote_command(lab)


def check_plain_renewal(lab: Lab) -> None:
    config = Kubeconfig(lab, "plain")
    before = config.credentials()

    config.get_nodes()
    assert config.credentials() != before


def check_renewal_as_root(lab: Lab) -> None:
    """`sudo orlop` keeps the owner of the file (minikube#5417)."""
    config = Kubeconfig(lab, "owned")
    os.chown(config.path, 1000, 1000)

    config.get_nodes()
    assert lab.laptop.run("stat", "-c", "%u:%g %a", config.path).output == "1000:1000 600"


def check_renewal_in_list(lab: Lab) -> None:
    """KUBECONFIG can name several files (kapp#4)."""
    other = Kubeconfig(lab, "other")
    other.path.write_text(json.dumps(OTHER_CLUSTER))
    config = Kubeconfig(lab, "listed")
    before = config.credentials()

    files = f"{lab.laptop.folder}/missing:{other.path}:{config.path}"
    lab.laptop.orlop("get", "nodes", env={"KUBECONFIG": files})
    assert config.credentials() != before
    assert other.users() == OTHER_CLUSTER["users"]


def check_parallel_renewals(lab: Lab) -> None:
    """Commands that write the same file lose no renewal (kubernetes#23964)."""
    config = Kubeconfig(lab, "shared")
    before = {name: config.credentials("--context", name) for name in CONTEXTS}

    commands = [config.get_nodes.start("--context", name) for name in CONTEXTS * 2]
    for command in commands:
        command.wait()

    for name in CONTEXTS:
        assert config.credentials("--context", name) != before[name]
        config.get_nodes("--context", name)


def check_renewal_through_link(lab: Lab) -> None:
    target = Kubeconfig(lab, "linked")
    link = Kubeconfig(lab, "renewal-link")
    link.path.symlink_to(target.path.name)
    before = target.credentials()

    link.get_nodes()
    assert link.path.is_symlink()
    assert target.credentials() != before


def check_login_through_link(lab: Lab) -> None:
    """A login keeps a symbolic link (k3d#1355), and the users of other clusters."""
    link = Kubeconfig(lab, "login-link")
    link.path.symlink_to("target")
    link.path.write_text(json.dumps(OTHER_CLUSTER))

    link.login()
    assert link.path.is_symlink()
    assert OTHER_CLUSTER["users"][0] in link.users()


def check_second_login(lab: Lab) -> None:
    """A second login keeps the namespace of the context (oci-cli#1102)."""
    config = Kubeconfig(lab, "again")
    config.login()
    config.set_context("--current", "--namespace=shop")

    config.login()
    assert config.view("--minify").json()["contexts"][0]["context"].get("namespace") == "shop"


def check_login_with_remote_command(lab: Lab) -> None:
    """SSH can be configured to start a program at each login (vscode-remote-release#481)."""
    options = ["--ssh-option=RequestTTY=force", "--ssh-option=RemoteCommand=tmux attach"]
    Kubeconfig(lab, "tmux").login(*options, timeout=60)
