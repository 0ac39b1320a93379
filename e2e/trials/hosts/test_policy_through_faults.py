"""A NetworkPolicy with peers in other namespaces, on hosts behind different NATs."""

import time

import pytest

from lab.hosts import Host, Labs
from lab.waiting import assert_becomes, scaled
from trials.hosts.laptop import start_pod, timeout_flag, wait_for_answer

pytestmark = pytest.mark.needs("sshd")

POLICY = """
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: data}
spec:
  podSelector: {}
  ingress:
    - from:
        - namespaceSelector: {matchLabels: {team: shop}}
          podSelector: {matchLabels: {app: client}}
"""
# The exit status of `timeout` when its time is over.
TIMED_OUT = 124


def test_policy_through_faults(labs: Labs) -> None:
    """A policy allows its peers and nobody else, while agents and the server fail."""
    lab = labs.internet(
        "server=public data=cloud shop=home other=symmetric laptop=home", with_orlop=True
    )
    server, data, shop, other, laptop = lab.hosts
    orlop = laptop.orlop
    shop.forward_ssh()
    other.forward_ssh()
    lab.add_nodes("server", "data", "shop", "other")

    # Each namespace has one pod, on the host of the same name.
    for host in (data, shop, other):
        orlop("create", "namespace", host.name)
    orlop("label", "namespace", "shop", "team=shop")
    url = start_pod(lab, "db", node="data", namespace="data")
    for host in (shop, other):
        start_pod(lab, "client", node=host.name, namespace=host.name)
        wait_for_answer(host, url, in_pod=True)

    orlop("apply", "-f", "-", stdin=POLICY)
    assert_converges(url, allowed=shop, denied=other)

    for host in (data, shop):
        host.shell("kill -9 $(systemctl show --property MainPID --value orlop-agent)")
        assert_stays_denied(url, other, seconds=10)
        assert_converges(url, allowed=shop, denied=other)

    # The label moves to another namespace while the agent is stopped.
    data.shell("systemctl stop orlop-agent")
    orlop("label", "namespace", "shop", "team-")
    orlop("label", "namespace", "other", "team=shop")
    data.shell("systemctl start orlop-agent")
    assert_converges(url, allowed=other, denied=shop)

    # The allowed namespace is replaced, without its label, while the agent is stopped.
    data.shell("systemctl stop orlop-agent")
    orlop("delete", "namespace", "other", timeout_flag(90))
    orlop("create", "namespace", "other")
    orlop("label", "namespace", "shop", "team=shop")
    start_pod(lab, "client", node="other", namespace="other")
    data.shell("systemctl start orlop-agent")
    assert_converges(url, allowed=shop, denied=other)

    # The agent gets time to save what it has received. Then its host boots without a server.
    time.sleep(scaled(3))
    server.shell("systemctl stop orlop-server")
    data.reboot()
    assert_stays_denied(url, other, seconds=20)
    assert_converges(url, allowed=shop, denied=other)

    # When the server has returned, changes take effect again.
    server.shell("systemctl start orlop-server")
    assert_stays_denied(url, other, seconds=10)
    orlop("label", "pod", "client", "-n", "shop", "app-")
    assert_becomes(lambda: shop.answers(url, in_pod=True, seconds=0), False, timeout=30)


def assert_converges(url: str, allowed: Host, denied: Host) -> None:
    assert allowed.answers(url, in_pod=True, seconds=30)
    assert_becomes(lambda: denied.answers(url, in_pod=True, seconds=0), False, timeout=10)


def assert_stays_denied(url: str, host: Host, seconds: int) -> None:
    # The attempts are short, because TCP repeats a dropped SYN only after a second.
    attempts = f"until curl -s --connect-timeout 0.2 {url}; do sleep 0.05; done"
    assert host.in_pod("timeout", seconds, "sh", "-c", attempts, check=False).status == TIMED_OUT
