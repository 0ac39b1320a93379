"""An App names its own namespace (velero #80), and publishes a port that its copy cannot have too (velero #354)."""
from apps import support as a
from storage import support as s

expected = 'the copy names its own Services, keeps names that only look like them, and publishes no port'
own = True
PROJECT = """
services:
  db: {image: "box:1", restart: always, stop_grace_period: 1s, command: [httpd, -f, -p, "8000", -h, /data],
       ports: ["18354:8000"], volumes: ["data:/data"]}
  web:
    image: "box:1"
    restart: always
    stop_grace_period: 1s
    command: [sleep, infinity]
    environment:
      URL: "postgres://app@db.NS:8000/orders"
      PEERS: "db.NS.svc,db.NS.svc.cluster.local.:8000"
      SITE: "https://db.NS.example.com/"
      DATABASE: "NS"
volumes: {data: {}}
"""


def check(t):
    t.start()
    a.image(t)
    a.project(t, PROJECT.replace('NS', t.ns))
    a.deployed(t)
    s.must(t, s.backup(t, 'create'))
    code, said = s.backup(t, 'restore-data', f'app/{t.ns}', '-n', t.ns, '--to-namespace', 'staging')
    t.want(code == 0, said)

    for service in t.api('GET', '/api/v1/namespaces/staging/services')[1]['items']:
        spec = service['spec']
        t.want(spec['type'] == 'ClusterIP' and not spec.get('externalIPs'), f'the copy publishes {spec}')

    seen = a.orlop(t, 'compose', '-n', 'staging', 'exec', '-T', 'web', 'env').text.splitlines()
    wanted = {
        'URL': 'postgres://app@db.staging:8000/orders',
        'PEERS': 'db.staging.svc,db.staging.svc.cluster.local.:8000',
        'SITE': f'https://db.{t.ns}.example.com/',
        'DATABASE': t.ns,
    }
    for name, value in wanted.items():
        t.want(f'{name}={value}' in seen, [line for line in seen if line.startswith(name + '=')] or seen)
