"""Some requests of a site fail, and their URLs have IDs and tokens."""
from apps import support as a

expected = 'failed requests are listed by status and path, without IDs and queries'
PROJECT = '''
services:
  web:
    image: box:1
    stop_grace_period: 1s
    command: [sh, -c, "mkdir -p /tmp/www; echo hello > /tmp/www/index.html; exec httpd -f -p 8000 -h /tmp/www"]
    x-orlop: {host: %s, port: 8000}
'''


def check(t):
    a.image(t)
    a.project(t, PROJECT % a.host(t))
    a.deployed(t)
    t.until(lambda: a.get(t)[0] == 200)
    for number in range(3):
        a.get(t, f'/orders/{number}?token=secret')

    base = f'/apis/history.orlop.dev/v1alpha1/namespaces/{t.ns}'
    histories = t.until(lambda: t.api('GET', f'{base}/routehistories')[1]['items'], 30, 2)
    t.want(histories, 'the route has no history')

    route = histories[0]['owner']
    answer = t.api('GET', f'{base}/routefailures?routes={route}&sinceSeconds=3600')[1]
    wanted = {'status': 404, 'path': '/orders/*', 'count': 3}
    t.want(wanted in answer.get('failedRequests', []), answer)
