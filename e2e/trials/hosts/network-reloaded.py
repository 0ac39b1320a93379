"""Other programs of a host take away what the agent has set up in the kernel."""
import json

from hosts import support

expected = ('within 10 s, a node repairs its network, or `orlop status` names the cause, after a reload of sysctl has turned forwarding off '
            '(openshift/origin#9931), systemd-networkd has dropped foreign routing rules (netbird#4578), and a reload of nftables has flushed '
            'the ruleset (tailscale#11926, rke2#10469)')
own = True

FORWARDING = '/proc/sys/net/ipv4/ip_forward'
# The priorities of the kernel's routing rules, and that of the VPN.
KEPT_RULES = {'0', '5270', '32766', '32767'}
POLICY = {
    'apiVersion': 'networking.k8s.io/v1',
    'kind': 'NetworkPolicy',
    'metadata': {'name': 'closed'},
    'spec': {'podSelector': {'matchLabels': {'app': 'client'}}, 'policyTypes': ['Ingress']},
}


def pod_url(lab, name):
    return f'http://{lab.get("pod/" + name)["status"]["podIP"]}:8080/'


def require(lab, host, url):
    if not lab.answers(host, url, in_pod=True):
        raise RuntimeError(f'{url} does not answer beforehand')


def is_repaired_or_named(lab, url, cause):
    return lab.answers('a', url, in_pod=True) or cause in lab.orlop('status')[1]


def forwarding_off(t, lab):
    url = pod_url(lab, 'web')
    require(lab, 'a', url)
    lab.must('b', f'echo 0 >{FORWARDING}')
    if not is_repaired_or_named(lab, url, 'forwarding'):
        yield 'ip_forward=0 cuts the pods off, and status does not say why'
    lab.must('b', f'echo 1 >{FORWARDING}')


def rules_dropped(t, lab):
    url = pod_url(lab, 'web')
    # The rules matter only beside a VPN; see vpn-exit-node.py.
    lab.must('b', 'ip route add $(ip route show default) table 52; ip rule add pref 5270 lookup 52')
    try:
        require(lab, 'a', url)
        for rule in lab.must('b', 'ip rule').splitlines():
            priority = rule.split(':')[0]
            if priority not in KEPT_RULES:
                lab.must('b', f'ip rule del pref {priority}')
        if not is_repaired_or_named(lab, url, 'table 52'):
            yield 'deleted routing rules cut the pods off, and status does not say why'
    finally:
        lab.must('b', 'ip rule del pref 5270')


def ruleset_flushed(t, lab):
    service = f'http://{lab.get("service/web")["spec"]["clusterIP"]}/'
    closed = pod_url(lab, 'client')
    require(lab, 'a', service)
    require(lab, 'b', closed)

    def is_closed():
        return not lab.answers('b', closed, in_pod=True, seconds=0)

    lab.ok('apply -f -', json.dumps(POLICY))
    if not t.until(is_closed, 5):
        raise RuntimeError('the NetworkPolicy has no effect beforehand')

    lab.must('a', 'nft flush ruleset')
    if not is_repaired_or_named(lab, service, 'nftables'):
        yield 'after a flush, Services do not answer, and status does not say why'
    if not t.until(is_closed, 5):
        yield 'after a flush, the NetworkPolicy is not enforced'


def check(t):
    with support.lab(t, 'a=public b=public laptop=home') as lab:
        lab.add('a', 'b')
        lab.pod('client', 'a')
        lab.pod('web', 'b')
        lab.ok('expose pod web --port 80 --target-port 8080')
        support.try_all(t, lab, forwarding_off, rules_dropped, ruleset_flushed)
