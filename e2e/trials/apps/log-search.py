"""A search in the logs of deleted pods.

https://github.com/stern/stern/issues/311: lines are lost when a log is rotated.
https://github.com/grafana/loki/issues/15666: lines are doubled when a file is moved.
https://github.com/grafana/loki/issues/2272: lines of 25 KB are lost.
"""
import json
import os
import time
import urllib.parse

expected = 'each line is found once, whole and in order, before and after its pod is deleted; 1 GB on three nodes takes at most 5 s'
own = True
MEGABYTES = int(os.environ.get('ORLOP_TRIAL_LOG_MB', 60))
PODS = ['a', 'b', 'c']
MARKS = 10
# A line of the filler has 200 bytes in the file. The pauses make the script outlast a rotation.
SCRIPT = f'''
for mark in $(seq {MARKS}); do
  yes {'x' * 159} | head -n {MEGABYTES * 5000 // len(PODS) // MARKS}
  echo mark $mark
  sleep 1.5
done
echo "long $(head -c 25000 /dev/zero | tr '\\0' y) end"
'''


def search(t, **query):
    path = f'/api/v1/namespaces/{t.ns}/pods/-/log?search=' + urllib.parse.quote(json.dumps(query))
    code, output, error = t.kubectl('get', '--raw', path, timeout=120)
    t.want(code == 0, error)
    records = [json.loads(line) for line in output.splitlines()]
    t.want([it for it in records if it['type'] != 'line'] == [{'type': 'end'}], output[:500])
    return records[:-1]


def check_lines(t):
    start = time.monotonic()
    lines = search(t, selector='app=writer', pattern='^mark|^long y+ end$')
    seconds = time.monotonic() - start
    for pod in PODS:
        texts = [it['text'] for it in lines if it['pod'] == pod]
        t.want(texts[:-1] == [f'mark {it + 1}' for it in range(MARKS)], [it[:20] for it in texts])
        t.want(len(texts[-1]) == 25009, len(texts[-1]))
    times = [it['time'][:19] for it in lines]
    t.want(times == sorted(times), times)
    return seconds


def check(t):
    t.start(nodes=len(PODS))
    nodes = [it['metadata']['name'] for it in t.api('GET', '/api/v1/nodes')[1]['items']]
    t.want(len(nodes) == len(PODS), nodes)
    for name, node in zip(PODS, nodes):
        container = {'name': 'main', 'image': 'trials/base:1', 'command': ['sh', '-c', SCRIPT]}
        spec = {'nodeName': node, 'restartPolicy': 'Never', 'containers': [container]}
        pod = {'metadata': {'name': name, 'labels': {'app': 'writer'}}, 'spec': spec}
        status, body = t.api('POST', '/api/v1/namespaces/NS/pods', pod)
        t.want(status == 201, body)
    for name in PODS:
        t.want(t.until(lambda: t.pod(name)['status']['phase'] == 'Succeeded', 60 + MEGABYTES // 4), t.why(name))
    check_lines(t)

    t.kubectl('delete', 'pods', *PODS)
    seconds = check_lines(t)
    print(f'search in {MEGABYTES} MB of logs: {seconds:.1f} s', flush=True)
    # The default size is also for debug builds.
    if 'ORLOP_TRIAL_LOG_MB' in os.environ:
        t.want(seconds <= 5, f'{seconds:.1f} s')
    last = search(t, pattern='^mark', tail=2)
    t.want(len(last) == 2 * len(PODS) and last[-1]['text'] == f'mark {MARKS}', last)

    t.kubectl('create', 'role', 'named', '--verb=get', '--resource=pods/log', '--resource-name=a', '--resource-name=-')
    t.kubectl('create', 'rolebinding', 'named', '--role=named', '--user=ann')
    query = urllib.parse.quote(json.dumps({'pattern': '^mark'}))

    def as_ann(pod):
        return t.kubectl('get', '--raw', f'/api/v1/namespaces/{t.ns}/pods/{pod}/log?search={query}', '--as=ann')

    t.want(t.until(lambda: as_ann('a')[0] == 0, 10), as_ann('a'))
    t.want(as_ann('a')[1].count('mark') == MARKS, as_ann('a'))
    t.want('forbidden' in as_ann('-')[2].lower(), as_ann('-'))
