"""Adding, deleting and upgrading hosts that differ from a fresh cloud image."""
from hosts import support

expected = ('a host with capitals in its name becomes a node (k3s#160); after `delete node`, `node add` brings it back or names the command that '
            'does (k3s#663), and its previous certificate stays refused (kubernetes#81111); a server whose /var/lib is noexec is upgraded, or '
            'the command says so (k3s#7501, k0sctl#679)')
own = True

NODE = 'worker-b'


def add(lab, flags=''):
    return lab.orlop(f'node add root@{lab.public["b"]} --timeout 20s {flags}', seconds=40)


def is_ready(lab):
    return lab.orlop(f'wait node/{NODE} --for condition=Ready --timeout 3s')[0] == 0


def status_for_thief(lab):
    """Returns the HTTP status with which the copied certificate reads its Node."""
    identity = '--cert /var/lib/stolen/agent.crt --key /var/lib/stolen/agent.key'
    url = f'https://{lab.public["a"]}:6443/api/v1/nodes/{NODE}'
    return lab.run('b', f"curl -sk --noproxy '*' -m 3 -o /dev/null -w '%{{http_code}}' {identity} {url}")[1]


def capitals(t, lab):
    lab.must('b', 'hostname Worker-B')
    code, output = add(lab)
    if code == 0 and is_ready(lab):
        return

    if code == 0 or '--name' not in output:
        yield f'adding Worker-B: {code}, {output[-100:]}'
    add(lab, '--name ' + NODE)


def rejoin(t, lab):
    lab.must('b', f'mkdir /var/lib/stolen; cd /var/lib/orlop-agent/nodes/{NODE}; cp agent.crt agent.key /var/lib/stolen')
    if status_for_thief(lab) != '200':
        raise RuntimeError('the copied certificate does not work beforehand')
    lab.ok('delete node ' + NODE)

    code, output = add(lab, '--name ' + NODE)
    if code or not is_ready(lab):
        has_advice = any(command in output for command in ('orlop node remove', 'orlop token create', 'orlop reset'))
        if code == 0 or not has_advice:
            yield f'adding a deleted node: {code}, {output[-120:]}'
        lab.ok(f'node remove {NODE} --ssh root@{lab.public["b"]}')
        lab.add('b', flags=f'--name {NODE} --timeout 20s')

    if status_for_thief(lab) == '200':
        yield 'the certificate of the deleted Node works again'


def upgrade_with_noexec(t, lab):
    lab.must('a', 'mount -o remount,bind,noexec /var/lib')
    binary = lab.next_release()
    # One host is enough, and takes less time.
    has_node = lab.orlop('get node ' + NODE)[0] == 0
    skip = '--skip-node ' + NODE if has_node else ''

    code, output = lab.orlop(f'upgrade --binary {binary} --timeout 30s {skip}', seconds=45)
    if code and 'noexec' not in output:
        yield f'upgrade with noexec: {code}, {output[-120:]}'
    if code == 0 and lab.run('a', f'cmp -s {binary} /usr/local/bin/orlop')[0]:
        yield 'the upgrade reports success, and the server has the previous binary'
    if not t.until(lambda: lab.orlop('get nodes', seconds=5)[0] == 0, 5):
        yield 'the server does not answer after the upgrade'


def check(t):
    with support.lab(t, 'a=public b=public laptop=home') as lab:
        lab.add('a')
        support.try_all(t, lab, capitals, rejoin, upgrade_with_noexec)
