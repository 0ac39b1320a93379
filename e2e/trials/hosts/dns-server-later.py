from hosts import support

expected = 'a DNS server that starts on a node gets port 53 of all addresses, and the cluster DNS still answers'
own = True


def check(t):
    with support.lab(t, 'a=public laptop=home') as lab:
        lab.add('a')
        lab.lab('start', 'a', 'dns', 'busybox', 'httpd', '-f', '-p', '0.0.0.0:53', '-h', '/var/log')
        t.want(lab.answers('a', 'http://127.0.0.1:53/'), 'the server of the host does not get its port')

        lookup = 'busybox nslookup -type=a kubernetes.default.svc.cluster.local 10.96.0.10'
        t.want(t.until(lambda: '10.96.0.1' in lab.run('a', lookup)[1].split(), 15, 1), 'the cluster DNS does not answer')
