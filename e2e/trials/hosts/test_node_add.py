"""The life of a cluster whose hosts are added and removed through SSH, from a laptop."""

import json
import logging
import time

import pytest

from lab import manifests
from lab.hosts import Lab, Labs
from trials.hosts.laptop import root_at, start_deployment, timeout_flag

PASSWORD = "it is'secret"
CLAIM_ON_WORKER = manifests.claim("data", annotations={"volume.kubernetes.io/selected-node": "w"})

log = logging.getLogger(__name__)


@pytest.mark.needs("ssh", "sshd", "sudo", "chpasswd")
def test_node_add(labs: Labs) -> None:
    """`orlop node add` and `orlop node remove` do what is safe, and refuse what is not.

    The steps share one cluster, because each step starts from the result of the previous step.
    """
    lab = labs.internet("a=cloud b=cloud c=public w,laptop=public")

    create_three_servers(lab)
    refusals_leave_the_host_unchanged(lab)
    add_worker_with_sudo(lab)
    remove_worker_with_volume(lab)
    remove_server_and_add_it_again(lab)
    remove_dead_server(lab)


def refusal(lab: Lab, *arguments: str, stdin: str | None = None) -> str:
    """Returns the output of `orlop node ARGUMENTS`, which must fail."""
    result = lab.laptop.orlop("node", *arguments, stdin=stdin, check=False)
    assert not result.ok, result
    return result.output


def create_three_servers(lab: Lab) -> None:
    started = time.monotonic()
    address = lab["a"].public_address
    lab.add_nodes("a", flags=["--new-cluster", "--context", "lab", "--address", address])
    lab.add_nodes("b", "c", flags=["--server"])

    start_deployment(lab, replicas=3)
    log.info("three servers and an application took %.0f s", time.monotonic() - started)


def refusals_leave_the_host_unchanged(lab: Lab) -> None:
    worker = root_at(lab["w"])
    assert "expected [USER@]HOST" in refusal(lab, "add", "--", "-oProxyCommand=id")
    assert "already has a node or server named b" in refusal(lab, "add", worker, "--name", "b")
    assert "not an executable for Linux" in refusal(lab, "add", worker, "--binary", "/etc/passwd")
    assert "of another cluster" in refusal(lab, "add", root_at(lab["b"]), "--new-cluster")

    assert not lab["w"].path("/etc/orlop").exists()
    assert "orlop" not in lab["w"].run("ls", "-A", "/usr/local/bin").stdout


def add_worker_with_sudo(lab: Lab) -> None:
    orlop = lab.laptop.orlop
    worker = lab["w"]
    ann = f"ann@{worker.public_address}"
    worker.run("useradd", "-M", "-d", "/", "ann")
    worker.run("chpasswd", stdin=f"ann:{PASSWORD}\n")
    worker.path("/etc/sudoers.d/ann").write_text("ann ALL=(ALL) ALL\n")

    assert "needs a password" in refusal(lab, "add", ann)
    assert "cannot become root" in refusal(lab, "add", ann, "--sudo-password-stdin", stdin="no\n")
    orlop("node", "add", ann, "--sudo-password-stdin", stdin=f"{PASSWORD}\n")

    # The command can be repeated, also without a password.
    worker.path("/etc/sudoers.d/ann").write_text("ann ALL=(ALL) NOPASSWD: ALL\n")
    worker.run("systemctl", "disable", "--now", "orlop-agent")
    orlop("node", "add", ann)

    # It leaves no token and no probe behind.
    _header, *tokens = orlop("token", "list").stdout.splitlines()
    assert tokens == []
    probes = orlop("get", "pods", "-n", "kube-system", "-l", "orlop.dev/node-probe", "-o", "name")
    assert probes.stdout == ""
    assert worker.run("grep", "-r", "ORLOP_TOKEN", "/etc/orlop", check=False).stdout == ""


def remove_worker_with_volume(lab: Lab) -> None:
    orlop = lab.laptop.orlop
    orlop("apply", "-f", "-", stdin=json.dumps(CLAIM_ON_WORKER))
    orlop("wait", "pvc/data", "--for", "jsonpath={.status.phase}=Bound", timeout_flag(90))

    assert "default/data" in refusal(lab, "remove", "w")
    orlop("node", "remove", "a", "--dry-run")
    assert "still counts as running" in refusal(lab, "remove", "w", "--dead")

    orlop("annotate", "node", "w", "--overwrite", f"orlop.dev/ssh-destination={root_at(lab['b'])}")
    assert "it is node b" in refusal(lab, "remove", "w")

    orlop("node", "remove", "w", "--ssh", root_at(lab["w"]), "--abandon-volumes")
    assert not lab["w"].path("/usr/local/bin/orlop").exists()
    assert not lab["w"].path("/etc/orlop").exists()
    assert lab["w"].run("pgrep", "-a", "orlop", check=False).output == ""


def remove_server_and_add_it_again(lab: Lab) -> None:
    lab.laptop.orlop("node", "remove", "c")
    assert lab["c"].run("ls", "-A", "/var/lib/orlop/", check=False).stdout == ""

    lab.add_nodes("c", flags=["--server"])


def remove_dead_server(lab: Lab) -> None:
    orlop = lab.laptop.orlop
    lab["c"].set_link(up=False)
    orlop("wait", "node/c", "--for", "condition=Ready=Unknown", timeout_flag(90))

    assert "would lose its quorum" in refusal(lab, "remove", "b")

    orlop("node", "remove", "c", "--dead")
    _header, *members = orlop("member", "list").stdout.splitlines()
    assert len(members) == 2
