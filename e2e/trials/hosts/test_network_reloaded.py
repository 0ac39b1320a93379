"""Other programs of a host take away what the agent has set up in the kernel."""

import pytest

from lab.hosts import Lab, Labs
from lab.waiting import assert_becomes, wait_until
from trials.hosts.laptop import START_VPN, get, start_pod, status, wait_for_answer

pytestmark = pytest.mark.needs("sshd")

FORWARDING = "/proc/sys/net/ipv4/ip_forward"
# The priorities of the routing rules of the kernel and of the VPN.
FOREIGN_RULES = {"0", "5270", "32766", "32767"}
POLICY = """
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed}
spec: {podSelector: {matchLabels: {app: client}}, policyTypes: [Ingress]}
"""


def test_network_reloaded(labs: Labs) -> None:
    """Within 10 seconds, a node repairs its network, or `orlop status` names the cause."""
    lab = labs.internet("a=public b=public laptop=home", with_orlop=True)
    lab.add_nodes("a", "b")
    client_url = start_pod(lab, "client", "a")
    web_url = start_pod(lab, "web", "b")
    lab.laptop.orlop("expose", "pod", "web", "--port=80", "--target-port=8080")

    check_forwarding_off(lab, web_url)
    check_routing_rules_dropped(lab, web_url)
    check_ruleset_flushed(lab, client_url)


def check_forwarding_off(lab: Lab, web_url: str) -> None:
    """A reload of sysctl turns forwarding off (openshift/origin#9931)."""
    wait_for_answer(lab["a"], web_url, in_pod=True)

    lab["b"].shell(f"echo 0 >{FORWARDING}")
    assert lab["a"].answers(web_url, in_pod=True) or "forwarding" in status(lab)
    lab["b"].shell(f"echo 1 >{FORWARDING}")


def check_routing_rules_dropped(lab: Lab, web_url: str) -> None:
    """systemd-networkd drops routing rules (netbird#4578). They matter only beside a VPN."""
    lab["b"].shell(START_VPN)
    wait_for_answer(lab["a"], web_url, in_pod=True)

    for rule in lab["b"].shell("ip rule").stdout.splitlines():
        priority = rule.partition(":")[0]
        if priority not in FOREIGN_RULES:
            lab["b"].shell(f"ip rule del pref {priority}")

    assert lab["a"].answers(web_url, in_pod=True) or "table 52" in status(lab)
    lab["b"].shell("ip rule del pref 5270")


def check_ruleset_flushed(lab: Lab, client_url: str) -> None:
    """A reload of nftables flushes the ruleset (tailscale#11926, rke2#10469)."""
    service_url = f"http://{get(lab, 'service/web')['spec']['clusterIP']}/"
    wait_for_answer(lab["a"], service_url, in_pod=True)
    wait_for_answer(lab["b"], client_url, in_pod=True)

    def is_policy_enforced() -> bool:
        return not lab["b"].answers(client_url, in_pod=True, seconds=0)

    lab.laptop.orlop("apply", "-f", "-", stdin=POLICY)
    wait_until(is_policy_enforced, "the NetworkPolicy is enforced")

    lab["a"].shell("nft flush ruleset")
    assert lab["a"].answers(service_url, in_pod=True) or "nftables" in status(lab)
    assert_becomes(is_policy_enforced, True, timeout=5)
