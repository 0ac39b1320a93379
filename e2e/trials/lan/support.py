"""Not a case: definitions of networks, pods that are attached to them, and checks of their interfaces."""
import collections
import concurrent.futures
import contextlib
import json
import re
import threading

from operations import hosts
from replicas.support import events, pods
from status import support as objects

NETWORKS = 'k8s.v1.cni.cncf.io/networks'
NETWORK_STATUS = 'k8s.v1.cni.cncf.io/network-status'
DEFINITIONS = '/apis/k8s.cni.cncf.io/v1/namespaces/NS/network-attachment-definitions'
PODS = '/api/v1/namespaces/NS/pods'
DEPLOYMENTS = '/apis/apps/v1/namespaces/NS/deployments'
MERGE = 'application/merge-patch+json'
DHCP = {'type': 'dhcp'}
STATIC = {'type': 'static'}
# Serves the name of the pod, and at /start the addresses with which the container has started.
WEB = 'ip addr >/tmp/start; hostname >/tmp/index.html; exec httpd -f -p 8080 -h /tmp'
# For what may wait for a retry. The backoff of DHCP grows to 64 seconds.
RETRY_SECONDS = 90

Interface = collections.namedtuple('Interface', 'name index mac address prefix_length')


def trials():
    return ()


# === Objects ===

def macvlan(segment, ipam=DHCP, **fields):
    return {'cniVersion': '0.3.1', 'type': 'macvlan', 'master': segment.parent, 'mode': 'bridge', 'ipam': ipam, **fields}


def definition(name, config):
    """Returns a NetworkAttachmentDefinition. `config` is an object, or its text."""
    text = config if isinstance(config, str) else json.dumps(config)
    return objects.manifest('k8s.cni.cncf.io/v1', 'NetworkAttachmentDefinition', name, {'config': text})


def create(t, path, body):
    status, answer = t.api('POST', path, body)
    t.want(status == 201, f'{body["kind"]} {body["metadata"]["name"]} is refused with {status}: {answer}')


def define(t, config, name='home'):
    create(t, DEFINITIONS, definition(name, config))


def on(host):
    return {'kubernetes.io/hostname': host.name}


def annotations(networks):
    """`networks` is the text of the annotation, or its only element."""
    return {NETWORKS: networks if isinstance(networks, str) else json.dumps([networks])} if networks else {}


def pod(name, selector, networks='home', script=WEB, **spec):
    spec = objects.pod_spec(script, nodeSelector=selector, **spec)
    return objects.manifest('v1', 'Pod', name, spec, labels={'app': name}, annotations=annotations(networks))


def deployment(name, selector, networks='home', **spec):
    """Returns a Deployment with the default strategy."""
    made = objects.deployment(name, objects.pod_spec(WEB, nodeSelector=selector, **spec))
    made['spec']['template']['metadata']['annotations'] = annotations(networks)
    return made


def allow(t, host, is_allowed=True):
    """Returns a node selector of the case, and lets a host match it. Cordoning would affect other cases."""
    t.api('PATCH', '/api/v1/nodes/' + host.name, {'metadata': {'labels': {t.ns: 'true' if is_allowed else None}}}, MERGE)
    return {t.ns: 'true'}


# === Pods ===

def running(t, app, host=None):
    """Returns the names of the running pods of an application that are not being deleted."""
    alive = [it for it in pods(t, app) if 'deletionTimestamp' not in it['metadata'] and it['status'].get('phase') == 'Running']
    return [it['metadata']['name'] for it in alive if not host or it['spec']['nodeName'] == host.name]


def started(t, app, host=None):
    """Waits until a pod of an application runs, and returns its name."""
    names = t.until(lambda: running(t, app, host), RETRY_SECONDS)
    if not names:
        seen = [(it['spec'].get('nodeName'), t.why(it['metadata']['name'])) for it in pods(t, app)]
        t.want(False, f'no pod of {app} runs on {host.name if host else "any node"}: {seen}')
    return names[0]


def has_started(t, name):
    return any('running' in state or 'terminated' in state for state in t.states(name))


def warnings(t, name):
    return ' | '.join(events(t, name, 'type', 'Warning'))


def want_waiting(t, name, pattern):
    """Waits for a warning that matches the pattern. The pod must not have started."""
    is_told = t.until(lambda: has_started(t, name) or re.search(pattern, warnings(t, name)), 60, 0.5)
    t.want(not has_started(t, name), f'{name} has started')
    t.want(is_told, f'{name} has no warning with {pattern}: {t.why(name)}')


def want_refused(t, body, pattern):
    """The API server must refuse a pod, or it must wait. The message must match the pattern."""
    name = body['metadata']['name']
    status, answer = t.api('POST', PODS, body)
    if status == 201:
        want_waiting(t, name, pattern)
    else:
        t.want(status in (400, 403, 422) and re.search(pattern, answer['message']), f'{name} is refused with {status}: {answer}')


def want_explained(t, name, *patterns):
    """Waits until `orlop why` says all this about a pod."""
    text = ''

    def is_explained():
        nonlocal text
        text = objects.orlop(t, f'why pod/{name} -n {t.ns}')[1]
        return all(re.search(pattern, text) for pattern in patterns)

    is_said = t.until(is_explained, 45, 3)
    t.want(is_said and not text.startswith('Healthy'), f'`orlop why` lacks one of {patterns}: {text}')


def delete(t, name):
    """Deletes a pod, and waits until it is gone or replaced."""
    uid = t.pod(name)['metadata']['uid']
    t.api('DELETE', f'{PODS}/{name}')
    is_gone = t.until(lambda: t.pod(name).get('metadata', {}).get('uid') != uid, 40)
    t.want(is_gone, is_gone or f'{name} is still terminating: {t.why(name)}')


def shell(t, name, script, seconds=30):
    """Repeats a script in a pod until it succeeds, and returns its output."""
    result = ()

    def succeeds():
        nonlocal result
        result = t.exec(name, 'sh', '-ec', script)
        return result[0] == 0

    has_succeeded = t.until(succeeds, seconds, 1)
    t.want(has_succeeded, f'`{script}` in {name}: {result}')
    return result[1].strip()


def fetch_script(address, port=8080):
    return f'timeout 3 wget -qO- http://{address}:{port}/'


# === Interfaces ===

def parse_interfaces(text):
    """Returns an Interface for each IPv4 address in the output of `ip addr`, except for those of `lo` and `eth0`."""
    found = []
    for index, name, details in re.findall(r'(?m)^(\d+): ([^:@]+)(.*(?:\n .*)*)', text):
        mac = re.search(r'link/ether (\S+)', details)
        if mac and name != 'eth0':
            addresses = re.findall(r'inet ([\d.]+)/(\d+)', details)
            found += [Interface(name, int(index), mac[1], address, int(length)) for address, length in addresses]
    return found


def interface(t, name):
    """Returns the second interface of a running pod."""
    text = shell(t, name, 'ip addr')
    found = parse_interfaces(text)
    t.want(len(found) == 1, f'{name} should have one address on the LAN: {found or text}')
    return found[0]


def want_same(t, before, after, when):
    t.want((before.mac, before.address) == (after.mac, after.address), f'{when}, {before} has become {after}')


def want_reported(t, name, link, network='home'):
    """Waits until the annotation of a pod has its interface, as Multus writes it."""
    def entries():
        return json.loads(t.pod(name)['metadata'].get('annotations', {}).get(NETWORK_STATUS, '[]'))

    wanted = {'name': f'{t.ns}/{network}', 'interface': link.name, 'mac': link.mac, 'ips': [link.address]}
    is_reported = t.until(lambda: any(wanted.items() <= it.items() and not it.get('default') for it in entries()), 30)
    t.want(is_reported, f'the network-status of {name} lacks {wanted}: {entries()}')


def served(address, path='/', port=8080):
    """Returns what a machine on the LAN gets from an address. Empty if nothing answers."""
    status, body = hosts.get(address, port, path)
    return body if status == 200 else ''


def want_served(t, name, address, seconds=20):
    """A machine on the LAN must reach the pod at this address, which its container must have had from its start."""
    t.want(t.until(lambda: served(address) == name, seconds), f'the LAN does not reach {name} at {address}: {t.why(name)}')
    t.want(t.until(lambda: f'inet {address}/' in served(address, '/start'), 5), f'{name} has started without {address}')


def want_reached_from(t, host, name, address):
    is_reached = t.until(lambda: host.run(f"curl -s --noproxy '*' -m 2 http://{address}:8080/") == name, 20)
    t.want(is_reached, f'{host.name} does not reach {name} at {address}: {host.run("ip route get " + address)}')


def want_host_connected(t, host, name, address):
    """A host and a pod must reach each other at their addresses on the LAN."""
    want_reached_from(t, host, name, address)

    # This fails if the server runs already.
    host.run(f'mkdir -p /run/www; hostname >/run/www/index.html; {t.options.busybox} httpd -p 8099 -h /run/www >/dev/null 2>&1')
    answer = shell(t, name, fetch_script(host.address, 8099))
    t.want(answer == host.name, f'{name} gets {answer!r} from {host.name}')


def want_removed(t, segment, link, *former_hosts):
    """None of these hosts may keep the link of a deleted pod, in any network namespace, or a route to its address."""
    def remains():
        found = [f'{host.name} answers ARP' for host in former_hosts if segment.answers_arp(host, link.address)]
        for host in former_hosts:
            # A parent lists the MAC addresses of its macvlan links that are up.
            listing = host.run(f'bridge fdb show dev {segment.parent}; ip -o link; ip -4 route show table all')
            found += [f'{host.name}: {line}' for line in listing.splitlines() if {link.mac, link.address} & set(line.split())]
        return found

    is_removed = t.until(lambda: not remains(), 60, 1)
    t.want(is_removed, is_removed or f'{link.address} remains: {remains()}')


@contextlib.contextmanager
def never_twice(t, segment, address):
    """Asks the hosts in turn for an address while the block runs. It may move, but a former holder must not answer again."""
    order = []
    is_over = threading.Event()

    def watch():
        while not is_over.wait(0.05):
            for name in segment.holders(address, 0.1):
                if order[-1:] != [name]:
                    order.append(name)

    t.want(t.until(lambda: segment.holders(address), 10), f'nothing answers ARP for {address}')
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        watching = pool.submit(watch)
        try:
            yield
        finally:
            is_over.set()
            watching.result()
            # This also explains a failure of the block.
            t.want(len(order) == len(set(order)), f'{address} has had two holders: {order[:6]} have answered in turn')
