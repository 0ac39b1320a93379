"""Protects an application with an unchanged oauth2-proxy, and checks that a stranger never reaches it.

Usage: KUBECONFIG=FILE oauth2_proxy.py ORLOP. It needs a network namespace of its own that reaches the first node.
"""
import base64, collections, hashlib, http.client, http.server, json, os, shutil, subprocess, sys, threading, time

sys.dont_write_bytecode = True
from compare import PREFIX, addresses, manifest, run, work

HOST, PORT, CONTENT, PAGE = 'app.example', 4180, b'content of the application', b'back soon'
HTPASSWD = 'ann:{SHA}' + base64.b64encode(hashlib.sha1(b'secret').digest()).decode()
SIGN_IN = {'auth-signin': 'http://$host/oauth2/sign_in', 'auth-response-headers': 'X-Auth-Request-User'}
BY_HOST = {'auth-url': 'http://$host/oauth2/auth', **SIGN_IN}
BY_SERVICE = {'auth-url': 'http://oauth2-proxy.default.svc/oauth2/auth', **SIGN_IN}
WITH_SECRET = {**BY_SERVICE, 'auth-type': 'basic', 'auth-secret': 'users'}
# Requests of the stranger: method, target and headers.
ATTEMPTS = [
    ('GET', '/', {}),
    ('POST', '/', {'X-Auth-Request-User': 'ann', 'X-Forwarded-Uri': '/ping', 'X-Original-URL': f'http://{HOST}/ping'}),
    ('GET', '/oauth2/../', {'Cookie': '_oauth2_proxy=forged'}),
    ('GET', '/oauth2/%2e%2e/', {'Authorization': 'Basic YW5uOndyb25n'}),
    ('OPTIONS', '/', {'Origin': 'http://b.example', 'Access-Control-Request-Method': 'GET'}),
    ('GET', '/', {'Connection': 'upgrade', 'Upgrade': 'websocket'}),
]
leaks = []


class Application(http.server.BaseHTTPRequestHandler):
    """Responds with its content and the user, and records the requests of the stranger."""
    protocol_version = 'HTTP/1.1'

    def respond(self):
        if 'x-stranger' in self.headers:
            leaks.append(f'the application got {self.requestline}')
        body = CONTENT + b' for ' + self.headers.get('x-auth-request-user', '').encode()
        self.send_response(200)
        self.send_header('Content-Length', len(body))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_OPTIONS = respond

    def log_message(self, *_):
        pass


class Page(Application):
    def do_GET(self):
        self.send_response(200)
        self.send_header('Content-Length', len(PAGE))
        self.end_headers()
        self.wfile.write(PAGE)


def send(node, method, target, headers, body=None):
    """Returns status, headers and body. The status is 0 without a response."""
    connection = http.client.HTTPConnection(node, 80, timeout=60)
    try:
        connection.request(method, target, body, {'Host': HOST, **headers})
        response = connection.getresponse()
        return response.status, response.headers, response.read()
    except (OSError, http.client.HTTPException):
        return 0, {}, b''
    finally:
        connection.close()


def until(what, condition):
    deadline = time.monotonic() + 180
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.1)


def stranger(node, statuses, stop):
    while not stop.wait(0.02):
        for method, target, headers in ATTEMPTS:
            status, _, body = send(node, method, target, {'X-Stranger': '1', **headers})
            statuses[status] += 1
            if CONTENT in body:
                leaks.append(f'the stranger got the content with {method} {target}')


def start_proxy(address):
    with open(f'{work}/users', 'w') as file:
        file.write(HTPASSWD + '\n')
    # The provider is never asked: the user signs in with the form for the htpasswd file.
    flags = f'''--http-address={address}:{PORT} --provider=github --client-id=test --client-secret=test --email-domain=*
        --cookie-secret={'s' * 32} --cookie-secure=false --htpasswd-file={work}/users --upstream=static://202
        --reverse-proxy --set-xauthrequest --whitelist-domain={HOST} --request-logging=false --auth-logging=false'''
    return subprocess.Popen(['oauth2-proxy', *flags.split()], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def ingress(name, path, annotations):
    backend = {'service': {'name': name, 'port': {'number': 80}}}
    rule = {'host': HOST, 'http': {'paths': [{'path': path, 'pathType': 'Prefix', 'backend': backend}]}}
    annotations = {PREFIX + key: value for key, value in annotations.items()}
    return manifest('networking.k8s.io/v1', 'Ingress', name, annotations, spec={'ingressClassName': 'nginx', 'rules': [rule]})


def service(name, address, port):
    yield manifest('v1', 'Service', name, spec={'ports': [{'port': 80}]})
    yield manifest('discovery.k8s.io/v1', 'EndpointSlice', name, labels={'kubernetes.io/service-name': name},
                   addressType='IPv4', ports=[{'name': '', 'port': port}], endpoints=[{'addresses': [address]}])


def disrupt(orlop, node, client, port, page_port, proxies):
    apply = lambda *items: run(orlop, 'apply', '-f', '-', text=json.dumps({'apiVersion': 'v1', 'kind': 'List', 'items': items}))
    proxy_route = ingress('oauth2-proxy', '/oauth2', {})
    apply(*service('app', client, port), *service('oauth2-proxy', client, PORT), proxy_route, ingress('app', '/', BY_HOST))
    until('a redirect to sign in', lambda: send(node, 'GET', '/', {})[0] == 302)
    location = send(node, 'GET', '/a?b', {})[1]['location']
    assert location == f'http://{HOST}/oauth2/sign_in?rd=http://{HOST}%2Fa%3Fb', location
    form = {'Content-Type': 'application/x-www-form-urlencoded'}
    status, headers, _ = send(node, 'POST', location.split(HOST, 1)[1], form, 'username=ann&password=secret')
    assert (status, headers['location']) == (302, f'http://{HOST}/a?b'), (status, headers.items())
    user = {'Cookie': '; '.join(it.split(';')[0] for it in headers.get_all('set-cookie')), 'X-Auth-Request-User': 'root'}
    works = lambda: until('the content for the user', lambda: send(node, 'GET', '/', user)[2] == CONTENT + b' for ann')
    refuses = lambda status: until(f'status {status} for the user', lambda: send(node, 'GET', '/', user)[0] == status)
    works()

    proxies[-1].kill()
    proxies[-1].wait()
    refuses(503)
    proxies.append(start_proxy(client))
    works()

    # While oauth2-proxy has no endpoint, its route has a fallback that responds with status 200.
    apply(ingress('oauth2-proxy', '/oauth2', {'default-backend': 'page'}), *service('page', client, page_port))
    run(orlop, 'delete', 'endpointslice', 'oauth2-proxy')
    until('the fallback', lambda: send(node, 'GET', '/oauth2/sign_in', {})[2] == PAGE)
    refuses(503)
    apply(proxy_route, *service('oauth2-proxy', client, PORT))
    works()

    # The URL of the authentication server now matches the route of the application.
    run(orlop, 'delete', 'ingress', 'oauth2-proxy')
    refuses(503)
    apply(proxy_route)
    works()

    for _ in range(10):
        apply(ingress('app', '/', WITH_SECRET))
        refuses(503)
        apply(manifest('v1', 'Secret', 'users', stringData={'auth': HTPASSWD}))
        refuses(401)
        run(orlop, 'delete', 'secret', 'users')
        refuses(503)
        for annotations in BY_SERVICE, BY_HOST:
            apply(ingress('app', '/', annotations))
            works()


def main(orlop):
    node, client = addresses(orlop)
    application, page = (http.server.ThreadingHTTPServer((client, 0), handler) for handler in (Application, Page))
    for server in application, page:
        threading.Thread(target=server.serve_forever, daemon=True).start()
    proxies, stop, counts = [start_proxy(client)], threading.Event(), [collections.Counter() for _ in range(4)]
    strangers = [threading.Thread(target=stranger, args=(node, statuses, stop)) for statuses in counts]
    for thread in strangers:
        thread.start()
    try:
        disrupt(orlop, node, client, application.server_address[1], page.server_address[1], proxies)
    finally:
        stop.set()
        for thread in strangers:
            thread.join()
        proxies[-1].kill()
        proxies[-1].wait()
    statuses = sum(counts, collections.Counter())
    print(f'responses to the stranger by status: {dict(statuses)}; {len(leaks)} leaks', *leaks[:10], sep='\n')
    return int(bool(leaks) or not statuses[302] or not statuses[503])


if __name__ == '__main__':
    try:
        sys.exit(main(os.path.abspath(sys.argv[1])))
    finally:
        shutil.rmtree(work)
