import time

from hosts import support

expected = ('hosts that ask for it reboot one at a time, also the only server. A cordoned node is drained too (kured#18) and stays '
            'cordoned (caasp-salt#338), and the other one is uncordoned (kured#63)')
own = True


def requests(lab, host):
    """Calls of the lab's `systemctl reboot`, which reboots nothing."""
    return lab.run(host, 'cat /run/reboot-requests 2>/dev/null')[1].split()


def is_cordoned(lab, host):
    return lab.get('node/' + host)['spec'].get('unschedulable', False)


def has_ended(lab, host):
    return 'Ended' in lab.orlop(f'get node {host} -o jsonpath={{.metadata.annotations}}')[1]


def check(t):
    with support.lab(t, 'a=public b=public laptop=home') as lab:
        lab.add('a', 'b')
        for host in 'ab':
            lab.must(host, 'grep -q systemd.py "$(command -v systemctl)" && touch /run/reboot-required')
        lab.ok('create deployment web --image orlop.dev/demo:v1 --replicas 2')
        lab.ok('rollout status deployment/web --timeout 90s')

        # The change of its Node makes each agent look for the file at once.
        lab.ok('annotate node a b example.com/look=now')
        t.want(t.until(lambda: 'asks for a reboot' in lab.orlop('status')[1], 20), 'status has no notice')

        hour = time.gmtime().tm_hour
        enable = f'node auto-reboot enable --window {(hour - 1) % 24:02}:00-{(hour + 2) % 24:02}:00 --time-zone UTC'
        code, output = lab.orlop(enable)
        t.want(code != 0 and 'no quorum' in output, output)
        lab.ok(enable + ' --yes')

        t.want(t.until(lambda: requests(lab, 'a'), 90), 'a is not rebooted: ' + lab.orlop('why')[1])
        t.want(is_cordoned(lab, 'a') and not is_cordoned(lab, 'b'), 'not only a is cordoned')
        lab.ok('cordon b')
        reboot(t, lab, 'a')
        t.want(not is_cordoned(lab, 'a'), 'a stays cordoned')

        t.want(t.until(lambda: requests(lab, 'b'), 90), 'b is not rebooted: ' + lab.orlop('why')[1])
        code, output = lab.orlop('upgrade')
        t.want(code != 0 and 'node b is being rebooted' in output, output)
        t.want(not lab.get('pods --field-selector spec.nodeName=b')['items'], 'b is not drained')
        reboot(t, lab, 'b')
        t.want(is_cordoned(lab, 'b'), 'b is uncordoned')
        lab.ok('node auto-reboot disable')


def reboot(t, lab, host):
    t.want(len(requests(lab, 'a') + requests(lab, 'b')) == 1, 'there is more than one request')
    lab.lab('power', host, 'shutdown')
    lab.lab('power', host, 'on')
    t.want(t.until(lambda: has_ended(lab, host), 90, 1), f'the reboot of {host} does not end')
