"""Sends the requests of cases.py to a cluster and to nginx, and compares the outcomes.

Usage: KUBECONFIG=FILE compare.py ORLOP. It needs a network namespace of its own that reaches the first node.
"""
import hashlib, http.client, http.server, json, os, shutil, socket, ssl, subprocess, sys, tempfile, threading, time, urllib.parse
from concurrent.futures import ThreadPoolExecutor

sys.dont_write_bytecode = True
from cases import CASES, HTTP2_PORTS, LOCATION, SERVICES

PREFIX = 'nginx.ingress.kubernetes.io/'
# Headers that are part of an outcome.
OF_REQUEST = 'host authorization x-user x-forwarded-prefix ssl-client-subject-dn'.split()
OF_RESPONSE = '''location www-authenticate x-custom access-control-allow-origin access-control-allow-credentials
    access-control-expose-headers'''.split()
OF_PREFLIGHT = 'access-control-allow-methods access-control-allow-headers access-control-max-age'.split()
work = tempfile.mkdtemp(prefix='orlop-nginx-')


def run(*command, text=None):
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True, cwd=work).stdout


def read(name):
    with open(f'{work}/{name}') as file:
        return file.read()


def issue(name, *more):
    run('openssl', 'req', '-x509', '-nodes', '-newkey', 'ec', '-pkeyopt', 'ec_paramgen_curve:P-256', '-subj', '/CN=' + name,
        '-out', name + '.crt', '-keyout', name + '.key', *more)


def issue_below(issuer, name, is_ca=False):
    """Issues a certificate. Its file also has the intermediate certificates."""
    issue(name, '-CA', issuer + '.crt', '-CAkey', issuer + '.key', '-addext', f'basicConstraints=critical,CA:{str(is_ca).upper()}',
          '-addext', 'subjectAltName=DNS:' + name)
    with open(f'{work}/{name}.crt', 'a') as file:
        file.write('' if issuer == 'ca' else read(issuer + '.crt'))


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128


class Handler(http.server.BaseHTTPRequestHandler):
    """Responds with the name of its Service and the request. The Service auth decides by the header X-Token."""
    protocol_version = 'HTTP/1.1'

    def respond(self):
        if self.path != '/early':
            self.rfile.read(int(self.headers.get('content-length') or 0))
        status, headers = 200, {}
        if self.server.service == 'auth':
            seen = ' '.join([self.command, self.headers.get('x-realm', '-'), self.headers.get('x-auth-request-redirect', '-')])
            status, headers = int(self.headers.get('x-token', 401)), {'X-User': seen}
        if self.path.startswith('/slow'):
            time.sleep(4)
        seen = [f'{name}={self.headers[name]}' for name in OF_REQUEST if name in self.headers]
        # nginx adds a reason to FAILED, and the escapes of a certificate can differ.
        seen += [result.split(':')[0] for result in self.headers.get_all('ssl-client-verify', [])]
        seen += [hashlib.sha256(urllib.parse.unquote_to_bytes(pem)).hexdigest()[:8] for pem in self.headers.get_all('ssl-client-cert', [])]
        body = ' '.join(['backend', self.server.service, self.path, *seen]).encode()
        self.send_response(status)
        for name, value in {**headers, 'Content-Length': len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_OPTIONS = respond

    def log_message(self, *_):
        pass


def start_backend(service, address):
    server = Server((address, 0), Handler)
    server.service, server.handle_error = service, lambda *_: None
    if service in ('secure', 'mutual'):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(f'{work}/backend.crt', f'{work}/backend.key')
        if service == 'mutual':
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(f'{work}/ca.crt')
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_address[1]


def manifest(version, kind, name, annotations=None, labels=None, **fields):
    return {'apiVersion': version, 'kind': kind, 'metadata': {'name': name, 'annotations': annotations, 'labels': labels}, **fields}


def objects(client, ports):
    pair = lambda name: {'tls.crt': read(name + '.crt'), 'tls.key': read(name + '.key')}
    yield manifest('v1', 'Secret', 'tls', type='kubernetes.io/tls', stringData=pair('server'))
    yield manifest('v1', 'Secret', 'ca', stringData={'ca.crt': read('ca.crt'), **pair('alice')})
    yield manifest('v1', 'Secret', 'users', stringData={'auth': read('users')})
    yield manifest('v1', 'Secret', 'user-map', stringData=dict([read('users').strip().split(':')]))
    yield manifest('v1', 'ConfigMap', 'auth-headers', data={'X-Realm': 'shop'})
    yield manifest('v1', 'ConfigMap', 'headers', data={'X-Custom': 'yes'})
    for name in 'empty', 'both', *ports:
        yield manifest('v1', 'Service', name, spec={'ports': [{'port': 80}]})
    for name, port in *ports.items(), ('both', ports['web']), ('both', ports['next']):
        yield manifest('discovery.k8s.io/v1', 'EndpointSlice', f'{name}-{port}', labels={'kubernetes.io/service-name': name},
                       addressType='IPv4', ports=[{'name': '', 'port': port}], endpoints=[{'addresses': [client]}])
    for name, case in CASES.items():
        for index, (paths, annotations) in enumerate(case['ingresses']):
            paths = [{'path': path.lstrip('~='), 'pathType': {'~': 'ImplementationSpecific', '=': 'Exact'}.get(path[0], 'Prefix'),
                      'backend': {'service': {'name': to, 'port': {'number': 80}}}} for path, to in paths.items()]
            spec = {'ingressClassName': 'nginx', 'rules': [{'host': name + '.example', 'http': {'paths': paths}}]}
            if case.get('tls'):
                spec['tls'] = [{'hosts': [name + '.example'], 'secretName': 'tls'}]
            annotations = {PREFIX + key: value.replace('CLIENT', client) for key, value in annotations.items()}
            yield manifest('networking.k8s.io/v1', 'Ingress', f'{name}-{index}', annotations, spec=spec)


def nginx_configuration(client, ports):
    upstreams = ''.join(f'upstream {name} {{ server {client}:{port}; }}\n' for name, port in ports.items())
    servers = ''.join(f'{case.get("http", "")}\nserver {{ listen 80; listen 443 ssl; server_name {name}.example; {case["nginx"]} }}\n'
                      for name, case in CASES.items())
    temporary = ''.join(f'{kind}_temp_path {work}/{kind};' for kind in 'client_body proxy fastcgi uwsgi scgi'.split())
    servers = servers.replace('BOTH', f'server {client}:{ports["web"]}; server {client}:{ports["next"]};')
    return f'''daemon off; master_process off; pid {work}/pid; error_log stderr crit; events {{}}
        http {{ access_log off; {temporary} server_names_hash_bucket_size 128;
        ssl_certificate {work}/server.crt; ssl_certificate_key {work}/server.key; proxy_http_version 1.1;
        {upstreams}{servers} }}'''.replace('PASS', LOCATION).replace('CLIENT', client).replace('WORK', work)


def send_all(address, host, text):
    """Sends `[COUNTx] REQUEST`. Of several at once, it returns only how the outcomes vary."""
    count, request = text.split(' ', 1)
    if not count.endswith('x'):
        return send(address, host, text)
    if 'ISSUED' in request:
        cookies = []
        send(address, host, request.replace('ISSUED', 'a=b'), cookies)
        request = request.replace('ISSUED', cookies[0] or 'a=b')
    with ThreadPoolExecutor(int(count[:-1])) as pool:
        outcomes = set(pool.map(lambda _: send(address, host, request), range(int(count[:-1]))))
    return ', '.join(sorted(outcome.split(' backend')[0] for outcome in outcomes))


def send(address, host, text, cookies=None):
    """Sends `[https[:CERTIFICATE]] METHOD TARGET | HEADER: VALUE…`, and returns the outcome. `cookies` gets the one that is set."""
    first, *headers = text.split(' | ')
    *scheme, method, target = first.split(' ')
    headers = {'Host': host, **dict(header.split(': ') for header in headers)}
    connection = http.client.HTTPConnection(address, 443 if scheme else 80, timeout=30)
    try:
        connection.connect()
        if scheme:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            for name in scheme[0].split(':')[1:]:
                context.load_cert_chain(f'{work}/{name}.crt', f'{work}/{name}.key')
            connection.sock = context.wrap_socket(connection.sock, server_hostname=host)
        # A body that is refused is only announced, so that the response is not lost with the connection.
        length = int(headers.get('Content-Length', 0))
        connection.request(method, target, b'x' * length if length <= 1024 else None, headers)
        response = connection.getresponse()
        body = response.read().decode('latin1')
    except (OSError, http.client.HTTPException) as error:
        return f'no response: {error}'
    finally:
        connection.close()
    names = OF_RESPONSE + (OF_PREFLIGHT if method == 'OPTIONS' else [])
    seen = [f'{name}={response.headers[name].replace(", ", ",")}' for name in names if name in response.headers]
    cookie = response.headers.get('set-cookie', '').split('; ')
    if cookies is not None:
        cookies.append(cookie[0])
    seen += [cookie[0].split('=')[0], *sorted(cookie[1:])] if cookie[0] else []
    return ' '.join([str(response.status), *seen, body if body.startswith('backend') else '']).strip()


def wait_for(address, name):
    deadline = time.monotonic() + 180
    while not send(address, name + '.example', 'GET /').startswith('200'):
        if time.monotonic() > deadline:
            raise TimeoutError(f'{address} does not serve {name}')
        time.sleep(0.2)


def addresses(orlop):
    """Returns the address of the first node, and the one with which this namespace reaches it."""
    nodes = json.loads(run(orlop, 'get', 'nodes', '-o', 'json'))['items']
    node = next(it['address'] for it in nodes[0]['status']['addresses'] if it['type'] == 'InternalIP')
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((node, 9))
        return node, probe.getsockname()[0]


def main(orlop):
    node, client = addresses(orlop)
    issue('ca')
    issue('stranger')
    issue('server', '-addext', 'subjectAltName=DNS:*.example')
    for name in 'alice', 'bob', 'backend':
        issue_below('ca', name)
    for depth, issuer in (1, 'ca'), (2, 'intermediate-1'):
        issue_below(issuer, f'intermediate-{depth}', is_ca=True)
        issue_below(f'intermediate-{depth}', f'depth-{depth}')
    with open(f'{work}/users', 'w') as file:
        file.write('admin:' + run('openssl', 'passwd', '-apr1', 'password'))
    ports = {name: start_backend(name, client) for name in SERVICES} | HTTP2_PORTS
    with open(f'{work}/nginx.conf', 'w', encoding='utf-8') as file:
        file.write(nginx_configuration(client, ports))
    nginx = subprocess.Popen([shutil.which('nginx') or '/usr/sbin/nginx', '-e', 'stderr', '-c', f'{work}/nginx.conf'])
    try:
        *others, last = objects(client, ports)
        apply = lambda items: run(orlop, 'apply', '-f', '-', text=json.dumps({'apiVersion': 'v1', 'kind': 'List', 'items': items}))
        apply([*others, last])
        # The second Ingress is published after all writes of the reconcile that has published the first.
        for name in 'first', 'second':
            last['metadata']['name'], last['spec']['rules'][0]['host'] = name, name + '.example'
            apply([last])
            wait_for(node, name)
        wait_for(client, 'ready')
        return compare(node, client)
    finally:
        nginx.terminate()
        nginx.wait()


def compare(node, client):
    count = differences = 0
    for name, case in CASES.items():
        for request in case['requests']:
            ours, theirs = (send_all(address, name + '.example', request) for address in (node, client))
            count += 1
            if ours != theirs or theirs.startswith('no response'):
                differences += 1
                print(f'{name}: {request}\n    Orlop: {ours}\n    nginx: {theirs}')
    print(f'{count} requests, {differences} differences')
    return int(differences > 0)


if __name__ == '__main__':
    try:
        sys.exit(main(os.path.abspath(sys.argv[1])))
    finally:
        shutil.rmtree(work)
