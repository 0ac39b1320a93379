"""One cluster for all cases: the node `server`, and the node `box` with the kubelet of Kubernetes, joined as the guide says.

The cases run one after the other, and each leaves the cluster sound. See ../../networks/kubelet_host.py for what they need.
"""
import atexit, json, os, shlex, sys, threading, types

from hosts import support
from lib.images import archive as write_archive

sys.path.append(os.path.dirname(os.path.abspath(support.LAB)))
from kubelet_host import KubeletHost, guide  # noqa: E402

own = True
IMAGE = 'trials/base:1'
SERVE = 'echo started; hostname >/tmp/index.html; httpd -p 8080 -h /tmp; httpd -p 127.0.0.1:8081 -h /tmp; exec sleep 36000'
LOCK, CASES, CLUSTERS = threading.Lock(), [], []


class Cluster:
    def __init__(self, t):
        work = t.options.work + '/kubelet'
        os.makedirs(work)
        self.t, self.lab = t, support.Lab(types.SimpleNamespace(work=work, until=t.until), 'server,box=public')
        atexit.register(self.lab.lab, 'down')
        self.box, archive = KubeletHost(work + '/lab', 'box'), work + '/base.tar'
        write_archive(archive, IMAGE, [t.base], {})
        for host in ('server', 'box'):
            self.lab.lab('install', host, t.orlop)

        self.lab.lab('start', 'server', 'orlop', 'orlop', 'server')
        self.until(lambda: self.lab.run('server', 'orlop wait --for condition=Ready node/server')[0] == 0, 'the server does not start')
        self.lab.must('server', f'orlop image load --local {archive}')
        self.box.install(IMAGE, [archive])
        self.box.add_gvisor()
        self.join()

    def join(self):
        self.box.join(self.lab.must('server', 'orlop token create'))
        ready = lambda: self.lab.run('server', 'orlop wait --for condition=Ready node/box --timeout 5s')[0] == 0
        self.until(ready, lambda: 'box is not ready: ' + self.box.logs()[-400:])

    def until(self, test, otherwise, seconds=90):
        if not self.t.until(test, seconds, 1):
            self.t.want(False, otherwise() if callable(otherwise) else otherwise)

    def orlop(self, arguments, stdin='', seconds=150):
        """Exit status and output of a command in the namespace of the case."""
        return self.lab.run('server', f'orlop -n {self.t.ns} {arguments}', stdin, seconds)

    def ok(self, arguments, stdin=''):
        code, output = self.orlop(arguments, stdin)
        self.t.want(code == 0, f'{arguments}: {output}')
        return output

    def get(self, what):
        return json.loads(self.ok(f'get {what} -o json'))

    def create(self, name, node=None, script=SERVE, annotations=None, container=(), **spec):
        spec = {**({'nodeName': node} if node else {}), **spec, 'terminationGracePeriodSeconds': 1,
                'containers': [{'name': 'main', 'image': IMAGE, 'command': ['sh', '-c', script], **dict(container)}]}
        metadata = {'name': name, 'labels': {'app': name}, 'annotations': annotations or {}}
        self.ok('apply -f -', json.dumps({'apiVersion': 'v1', 'kind': 'Pod', 'metadata': metadata, 'spec': spec}))

    def pod(self, name, node=None, **options):
        """Starts a pod, and returns its address."""
        self.create(name, node, **options)
        ready = self.orlop(f'wait pod/{name} --for condition=Ready --timeout 90s')[0] == 0
        self.t.want(ready, ready or self.events(name))
        return self.get('pod/' + name)['status']['podIP']

    def events(self, name):
        return ' '.join(event['message'] for event in self.get('events')['items'] if event['involvedObject']['name'] == name)

    def fetch(self, pod, host, port=8080):
        return self.orlop(f'exec {pod} -- timeout 3 wget -qO- http://{host}:{port}/')[1]

    def reaches(self, pod, host, expected, port=8080):
        self.until(lambda: self.fetch(pod, host, port) == expected, lambda: f'{pod} to {host}: {self.fetch(pod, host, port)}', 30)

    def forwarded(self, pod, port):
        script = f'timeout 20 orlop -n {self.t.ns} port-forward {pod} 18080:{port} >/dev/null & trap "kill $!" EXIT; '
        return self.lab.run('server', script + "curl -s --noproxy '*' --retry 10 --retry-delay 1 --retry-connrefused 127.0.0.1:18080")[1]

    def tasks(self):
        return self.box.run('ctr --namespace k8s.io tasks list').count('RUNNING')


def case(expected):
    def add(function):
        def check(t):
            with LOCK:
                if not CLUSTERS:
                    CLUSTERS.append(None)
                    CLUSTERS[0] = Cluster(t)
                cluster = CLUSTERS[0]
                if not cluster:
                    raise RuntimeError('the cluster did not start; see the first case')
                cluster.t = t
                cluster.ok(f'create namespace {t.ns}')
                cluster.until(lambda: cluster.orlop('get serviceaccount default')[0] == 0, 'no ServiceAccount')
                try:
                    function(t, cluster)
                finally:
                    cluster.orlop(f'delete namespace {t.ns}')
        CASES.append((function.__name__.replace('_', '-'), expected, check))
    return add


def trials():
    return CASES


@case('pods of both nodes reach each other by address, by Service and by name, and the API')
def network(t, c):
    addresses = {node: c.pod('on-' + node, node) for node in ('server', 'box')}
    for node in addresses:
        c.ok(f'expose pod on-{node} --port 80 --target-port 8080')
    for source in addresses:
        for target, address in addresses.items():
            c.reaches('on-' + source, address, 'on-' + target)
            c.reaches('on-' + source, f'on-{target}.{t.ns}', 'on-' + target, 80)
    c.ok('exec on-box -- nc -w 3 kubernetes.default.svc.cluster.local 443 -e true')
    seen = c.ok(f'get --raw /api/v1/namespaces/{t.ns}/services/on-box/proxy/')
    t.want(seen == 'on-box', 'the proxy of the API server: ' + seen)

    c.box.run('systemctl restart orlop-agent')
    c.reaches('on-server', addresses['box'], 'on-box')
    t.want(c.pod('later', 'box') != addresses['box'], 'the restarted agent gave an address away twice')
    c.reaches('later', addresses['box'], 'on-box')


@case('a NetworkPolicy applies to the first packet of a pod, and a pod cannot forge its address')
def isolation(t, c):
    target = c.pod('target', 'server')
    c.pod('forger', 'box', container={'securityContext': {'capabilities': {'add': ['NET_ADMIN']}}})
    c.reaches('forger', target, 'target')
    forged = c.get('pod/forger')['status']['podIP'].rpartition('.')[0] + '.250'
    c.ok(f'exec forger -- ip addr add {forged}/32 dev eth0')
    received = lambda: c.ok("exec target -- awk '/^Icmp: [0-9]/ { print $2 }' /proc/net/snmp")
    before = received()
    c.orlop(f'exec forger -- ping -c 2 -W 1 -I {forged} {target}')
    t.want(received() == before, 'a forged packet has arrived')

    c.ok('apply -f -', json.dumps({'apiVersion': 'networking.k8s.io/v1', 'kind': 'NetworkPolicy', 'metadata': {'name': 'closed'},
                                   'spec': {'podSelector': {'matchLabels': {'app': 'closed'}}, 'policyTypes': ['Ingress', 'Egress']}}))
    closed = c.pod('closed', 'box', script=f'timeout 3 wget -qO- http://{target}:8080/; {SERVE}')
    c.until(lambda: 'started' in c.ok('logs closed'), 'no log')
    t.want('target' not in c.ok('logs closed'), 'the pod has reached the target')
    t.want(c.fetch('target', closed) != 'closed', 'the target has reached the pod')


@case('logs, log search, exec, attach, port-forward, top and the proxy to the node work')
def streams(t, c):
    c.pod('web', 'box')
    c.until(lambda: c.ok('logs web --tail 1') == 'started', 'no log')
    t.want('started' in c.ok('logs web --grep start'), 'the search finds nothing')
    code, output = c.orlop('logs web --previous')
    t.want(code and 'previous terminated container' in output, output)

    # The end of stdin must arrive.
    for client in ('orlop', f'{shlex.quote(t.options.kubectl)} --kubeconfig /var/lib/orlop/kubeconfig'):
        code, output = c.lab.run('server', f"{client} -n {t.ns} exec -i web -- sh -c 'wc -c; exit 7'", 'x' * 300000, 30)
        t.want(code == 7 and output.startswith('300000'), f'{client}: {code} {output}')
    t.want(c.orlop('exec web -- /absent')[0], 'an absent program succeeds')
    # Without stdinOnce, containerd ends the output with the input.
    c.pod('reader', 'box', script='read line; echo "got $line"; sleep 2', container={'stdin': True, 'stdinOnce': True}, restartPolicy='Never')
    t.want('got hello' in c.orlop('attach -i reader', 'hello\n', 30)[1], 'attach does not pass input and output')

    t.want(c.forwarded('web', 8081) == 'web', 'port-forward does not reach the loopback address')
    for command in ('top pod web', 'top node box'):
        c.until(lambda: c.orlop(command)[0] == 0, lambda: c.orlop(command)[1])
    t.want('kubelet_running_pods' in c.ok('get --raw /api/v1/nodes/box/proxy/metrics'), 'no metrics of the kubelet')
    t.want(c.orlop(f'create --raw "/api/v1/nodes/box/proxy/run/{t.ns}/web/main?cmd=id" -f /dev/null')[0], 'nodes/proxy runs commands')


@case('pods that need the built-in kubelet stay away, or do not start, and `why` says so')
def placement(t, c):
    only_box = {'nodeSelector': {'orlop.dev/external-kubelet': 'true'}}
    options = {'orlop.dev/container-options': '{"main": {"user": "web"}}'}
    c.ok('apply -f -', json.dumps({'apiVersion': 'v1', 'kind': 'PersistentVolumeClaim', 'metadata': {'name': 'data'},
                                   'spec': {'accessModes': ['ReadWriteOnce'], 'resources': {'requests': {'storage': '64Mi'}}}}))
    c.create('volume', volumes=[{'name': 'data', 'persistentVolumeClaim': {'claimName': 'data'}}], **only_box)
    c.create('image', container={'image': f'cluster.local/{t.ns}/web:1'}, **only_box)
    c.create('options', annotations=options, **only_box)
    c.create('pinned', 'box', annotations=options)
    for name in ('volume', 'image', 'options', 'pinned'):
        c.until(lambda: 'external kubelet, which lacks' in c.events(name), lambda: f'{name}: {c.events(name)}', 30)
        t.want(c.get('pod/' + name)['status']['phase'] == 'Pending', name + ' runs')
    t.want('external kubelet' in c.orlop('why pod/options')[1], c.orlop('why pod/options')[1])

    # A late call for a deleted pod must not connect its sandbox as the next pod with that name.
    arguments = f'K8S_POD_NAMESPACE={t.ns};K8S_POD_NAME=pinned;K8S_POD_UID=earlier'
    output = c.lab.run('box', f"CNI_COMMAND=ADD CNI_ARGS='{arguments}' orlop")[1]
    t.want('was replaced' in output, output)

    code, output = c.lab.run('server', 'mkdir -p /run/build; cd /run/build; printf "FROM scratch\\nCOPY . /\\n" >Dockerfile; '
                                       f'orlop -n {t.ns} build -t web --node box .')
    t.want(code and 'runs no builds' in output, output)


@case('a sound cluster is green, also after a rotation of the CA, and `why` names a kubelet that has stopped')
def health(t, c):
    c.pod('web', 'box')
    c.ok('expose pod web --port 8080')
    c.lab.must('server', 'orlop key rotate ca --overlap 1s --wait')
    c.pod('after-rotation', 'box')
    status = lambda: c.lab.run('server', 'orlop status')[1]
    c.until(lambda: ['Health', 'healthy'] in [line.split() for line in status().splitlines()], lambda: status()[-450:])

    c.box.run('systemctl stop orlop-kubelet')
    try:
        code, output = c.orlop('logs web', seconds=30)
        t.want(code == 1 and 'cannot reach the kubelet' in output, output)
        c.until(lambda: 'kubelet and containerd' in c.orlop('why node/box')[1], lambda: c.orlop('why node/box')[1])
    finally:
        c.join()


@case('a RuntimeClass sends a pod to gVisor, and a node without the handler does not run it')
def gvisor(t, c):
    runtime_class = guide('Run pods in gVisor')[1]
    c.ok('apply -f -', runtime_class)
    c.lab.must('server', 'orlop label --overwrite node box gvisor=true')
    address = c.pod('sandboxed', runtimeClassName='gvisor')
    t.want('gVisor' in c.ok('exec sandboxed -- dmesg'), 'the pod has the kernel of the host')
    c.pod('client', 'server')
    c.reaches('client', address, 'sandboxed')
    t.want(c.forwarded('sandboxed', 8080) == 'sandboxed', 'port-forward fails')

    c.ok('apply -f -', json.dumps({'apiVersion': 'node.k8s.io/v1', 'kind': 'RuntimeClass', 'metadata': {'name': 'anywhere'}, 'handler': 'runsc'}))
    c.create('refused', 'server', runtimeClassName='anywhere')
    c.create('unscheduled', runtimeClassName='anywhere', nodeSelector={'kubernetes.io/hostname': 'server'})
    for name in ('refused', 'unscheduled'):
        c.until(lambda: 'runsc' in c.events(name), lambda: f'{name}: {c.events(name)}', 30)
    t.want('nodeName' not in c.get('pod/unscheduled')['spec'], 'it was scheduled to a node without the handler')


@case('the kubelet of a deleted Node stops its pods and gets nothing more, and `node remove` cleans the host')
def revocation(t, c):
    c.pod('web', 'box')
    c.ok('delete node box')
    read = ("curl -sS --noproxy '*' --http2 -o /dev/null -w '%{http_code}' --cacert $F --cert $F --resolve localhost:10252:127.0.0.1 "
            'https://localhost:10252/api/v1/services')
    relayed = lambda: c.lab.run('box', 'F=/run/orlop-kubelet/tls.pem; ' + read)
    c.until(lambda: relayed()[1] == '403', lambda: f'the relay answers {relayed()}', 10)
    direct = f"curl -sk --noproxy '*' --cert /run/orlop-kubelet/tls.pem https://{c.lab.public['server']}:6443/api/v1/services"
    t.want('ServiceList' not in c.lab.run('box', direct)[1], 'the key of the kubelet is a key to the cluster')
    c.until(lambda: c.tasks() == 0, 'the pods of the deleted Node still run', 180)
    c.box.run('systemctl stop orlop-kubelet orlop-agent; rm /run/orlop-kubelet/flags.env')
    c.join()

    c.lab.lab('sshd', 'box')
    c.until(lambda: ':22 ' in c.lab.run('box', 'ss -ltn')[1], 'no SSH server')
    c.lab.must('server', f"orlop node remove box --force --ssh root@{c.lab.public['box']}")
    t.want(c.lab.run('box', 'systemctl is-active orlop-kubelet')[0], 'the kubelet still runs')
    c.lab.lab('install', 'box', t.orlop)
    c.join()
