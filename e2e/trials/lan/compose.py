"""A Compose project with `driver: macvlan`, as the guides of Pi-hole and Home Assistant have it."""
import re

from apps import support as a
from lan import cluster, support as s
from security import actors

expected = ('after a confirmation, services get their `ipv4_address` and `mac_address`, or a lease, and keep them in the next release; '
            '`compose down` leaves no link, and the role `edit` cannot deploy such a network')
own = True

SERVICE_MAC = '02:4c:41:4e:00:31'
NETWORK_MAC = '02:4c:41:4e:00:32'
PROJECT = '''
x-orlop: {{rollout: {{observation: 1s, progressDeadline: 120s}}}}
x-web: &web
  image: "base:1"
  restart: always
  stop_grace_period: 1s
  command: [sh, -c, "{script}"]
  expose: ["8080"]
  environment: {{RELEASE: "{release}"}}
services:
  fixed:
    <<: *web
    # https://github.com/docker/compose/issues/10796
    mac_address: "{service_mac}"
    networks:
      home: {{ipv4_address: {prefix}.231}}
  both:
    <<: *web
    networks:
      default: {{}}
      # https://github.com/docker/compose/issues/12687
      home: {{ipv4_address: {prefix}.232, mac_address: "{network_mac}"}}
  leased:
    <<: *web
    networks: [default, home]
networks:
  home:
    driver: macvlan
    driver_opts: {{parent: eth0}}
    ipam:
      config: [{{subnet: {prefix}.0/24, gateway: {prefix}.254}}]
'''


def check(t):
    # `orlop deploy` creates the namespace, with the level `baseline` unless the project needs more.
    with cluster.shared(t, both_hosts=True, create_namespace=False) as c:
        actors.base_image(t, 'kube-public')
        write(t, c, release=1)
        done = a.deploy(t)
        t.want(done.code == 1 and '--yes' in done.text, f'without a confirmation, {done}')

        names, links = deploy(t, '--yes')
        fixed, both, leased = links.values()
        t.want((fixed.mac, fixed.address, fixed.prefix_length) == (SERVICE_MAC, c.lan.address(231), 24), f'fixed has {fixed}')
        t.want((both.mac, both.address, both.prefix_length) == (NETWORK_MAC, c.lan.address(232), 24), f'both has {both}')
        t.want(f'ACK {leased.address}' in c.lan.messages(leased.mac), f'leased has {leased} after {c.lan.messages(leased.mac)}')
        t.want(s.shell(t, names['both'], s.fetch_script('leased')), 'a service does not reach another one by its name')

        again = deploy(t)
        t.want(again == (names, links), f'a deployment without a change has made {again} of {names, links}')

        # https://github.com/docker/cli/issues/5861
        write(t, c, release=2)
        with s.never_twice(t, c.lan, fixed.address), s.never_twice(t, c.lan, leased.address):
            new_names, new_links = deploy(t)
        for service, link in links.items():
            t.want(new_names[service] != names[service], f'the release has not replaced {service}')
            s.want_same(t, link, new_links[service], 'in the next release')

        done = a.orlop(t, 'compose', 'down')
        t.want(done.code == 0, done)
        for link in links.values():
            s.want_removed(t, c.lan, link, c.first, c.second)
        t.want(t.until(lambda: not definitions(t), 30), f'`compose down` leaves {definitions(t)}')

        actors.tenant(t, 'edit')
        subjects = [{'kind': 'ServiceAccount', 'name': 'tenant', 'namespace': t.ns}]
        s.create(t, actors.RBAC.replace('NS', 'kube-public') + '/rolebindings', {**actors.binding(t.ns, 'view'), 'subjects': subjects})
        done = a.deploy(t, '--yes', '--timeout', '60s', '--as', f'system:serviceaccount:{t.ns}:tenant')
        is_refused = done.code == 1 and re.search('(?i)network.?attachment|macvlan', done.text)
        t.want(is_refused and not definitions(t), f'the role `edit` has the definitions {definitions(t)} after {done}')


def write(t, c, release):
    a.project(t, PROJECT.format(script=s.WEB, release=release, prefix=c.lan.prefix, service_mac=SERVICE_MAC, network_mac=NETWORK_MAC))


def deploy(t, *flags):
    """Returns the pod and the interface of each service, which must answer on the LAN."""
    done = a.deploy(t, *flags)
    t.want(done.code == 0, done)

    names = {}
    links = {}
    for service in 'fixed', 'both', 'leased':
        found = a.names(t, service)
        t.want(len(found) == 1, f'{service} has the pods {found}')
        names[service] = found[0]
        links[service] = s.interface(t, found[0])
        s.want_served(t, s.shell(t, found[0], 'hostname'), links[service].address)
    return names, links


def definitions(t):
    return [it['metadata']['name'] for it in t.api('GET', s.DEFINITIONS)[1]['items']]
