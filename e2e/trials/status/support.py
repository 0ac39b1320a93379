"""Not a case: compares the output of `orlop status` with the statements of docs/guides/cluster-health.md.

A case quotes a statement, and lists the checks that show it. xtask/src/docs/health_guide.rs looks for these quotes.
"""
import collections
import json
import os
import re
import subprocess
from pathlib import Path

GUIDE = Path(__file__).resolve().parents[3] / 'docs/guides/cluster-health.md'
TIMEOUT_SECONDS = 120
# From the best to the worst.
HEALTHS = ['healthy', 'warning', 'progressing', 'unknown', 'problem']
OPTIONAL_SECTIONS = {'network', 'apps', 'images', 'replicas', 'routes'}
SECTION_FIELDS = {'health', 'summary', 'counts', 'findings'}
FINDING_FIELDS = {'health', 'reason', 'message', 'kind', 'namespace', 'name'}
WEB_SERVER = 'echo hello > /tmp/index.html; exec httpd -f -p 8080 -h /tmp'

# `test` gets the section with the key `section`, or the whole report if that is None.
Check = collections.namedtuple('Check', 'section test')


def trials():
    return ()


def finding(section, health, name, pattern):
    """The section has a finding about the object `name`. The pattern is searched in `REASON: MESSAGE`."""
    def matches(it):
        return it['health'] == health and it['name'] == name and re.search(pattern, f'{it["reason"]}: {it["message"]}')

    return Check(section, lambda found: any(map(matches, found['findings'])))


def no_finding(section, name):
    """The section was read, and says nothing about the object `name`."""
    return Check(section, lambda found: found['counts'] and all(it['name'] != name for it in found['findings']))


def summary(section, pattern):
    return Check(section, lambda found: re.search(pattern, found['summary']))


def overall(health):
    return Check(None, lambda report: report['health'] == health)


class Status:
    """Runs `orlop status`. `run` gets the arguments of `orlop` as one string, and returns its exit status and output."""

    def __init__(self, t, run=None, flags=''):
        self.t = t
        self.run = run or (lambda arguments: orlop(t, arguments))
        self.flags = flags

    def report(self):
        """Returns the output of `-o json`, after a check of what the guide says about every report."""
        code, output = self.run(f'status -o json {self.flags}')
        self.t.want(output.startswith('{'), output)
        report = json.loads(output)
        guide = GUIDE.read_text()

        exit_statuses = dict(re.findall(r'(?m)^\| `(\w+)` \|.*\| (\d) \|$', guide))
        self.t.want(str(code) == exit_statuses[report['health']], f'exit status {code} for {report["health"]}')

        keys = set(re.findall(r'(?m)^\| [^|]+ \(`(\w+)`\) \|', guide))
        sections = report['sections']
        self.t.want(keys - OPTIONAL_SECTIONS <= set(sections) <= keys, f'the sections {list(sections)}')
        self.t.want(report['health'] == worst(sections.values()), report)
        for section in sections.values():
            self.t.want(set(section) - {'pairs', 'volumes'} == SECTION_FIELDS, section)
            self.t.want(all(set(it) == FINDING_FIELDS for it in section['findings']), section)
            self.t.want(section['health'] == worst(section['findings']), section)
        return report

    def shows(self, statements):
        """Waits until each check of each statement has passed once."""
        waiting = [(statement, check) for statement, checks in statements.items() for check in checks]
        report = {}

        def part(check):
            return report['sections'].get(check.section) if check.section else report

        def all_passed():
            report.update(self.report())
            waiting[:] = [(statement, check) for statement, check in waiting if not (part(check) and check.test(part(check)))]
            return not waiting

        self.t.until(all_passed, TIMEOUT_SECONDS, 1)
        for statement, check in waiting:
            self.t.want(False, f'not "{statement}": {part(check)}')

    def prints(self, *patterns):
        """Waits until the text format matches all patterns."""
        text = ''

        def matches():
            nonlocal text
            text = self.run(f'status {self.flags}')[1]
            return all(re.search(pattern, text, re.MULTILINE) for pattern in patterns)

        is_printed = self.t.until(matches, TIMEOUT_SECONDS, 1)
        self.t.want(is_printed, f'not {patterns}: {text}')


def worst(parts):
    return max((part['health'] for part in parts), key=HEALTHS.index, default='healthy')


def example(start):
    """Returns the guide's block of code that begins with `start`."""
    blocks = re.findall(r'(?ms)^```\w*\n(.*?)^```', GUIDE.read_text())
    return next(block for block in blocks if block.startswith(start))


def orlop(t, arguments):
    """Returns the exit status and the output of a command of the administrator."""
    done = subprocess.run(f'{t.orlop} {arguments}', shell=True, env={**os.environ, 'KUBECONFIG': t.cluster.kubeconfig},
                          stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=120)
    return done.returncode, done.stdout


def must(t, arguments):
    """Returns the output of a command that the case relies on."""
    code, output = orlop(t, arguments)
    if code:
        raise RuntimeError(f'orlop {arguments}: {output}')
    return output


def on_host(host):
    """Returns the `run` of `Status` for a server of operations/hosts.py."""
    def run(arguments):
        output, _, code = host.orlop(f'{arguments}; echo $?').rpartition('\n')
        return int(code), output

    return run


def apply(t, *objects):
    t.apply(json.dumps({'apiVersion': 'v1', 'kind': 'List', 'items': objects}))


def manifest(api_version, kind, name, spec, **metadata):
    return {'apiVersion': api_version, 'kind': kind, 'metadata': {'name': name, **metadata}, 'spec': spec}


def pod_spec(script=WEB_SERVER, container={}, **spec):
    main = {'name': 'main', 'image': 'trials/base:1', 'command': ['sh', '-c', script], **container}
    return {'terminationGracePeriodSeconds': 1, 'containers': [main], **spec}


def deployment(name, pod, **spec):
    template = {'metadata': {'labels': {'app': name}}, 'spec': pod}
    return manifest('apps/v1', 'Deployment', name, {'selector': {'matchLabels': {'app': name}}, 'template': template, **spec})


def service(name, **spec):
    return manifest('v1', 'Service', name, {'selector': {'app': name}, 'ports': [{'port': 8080}], **spec})


def ingress(name, host, backend, annotations={}, **spec):
    path = {'path': '/', 'pathType': 'Prefix', 'backend': {'service': {'name': backend, 'port': {'number': 8080}}}}
    rules = [{'host': host, 'http': {'paths': [path]}}]
    return manifest('networking.k8s.io/v1', 'Ingress', name, {'rules': rules, **spec}, annotations=annotations)


def job_spec(script, container={}):
    return {'backoffLimit': 0, 'template': {'spec': pod_spec(script, container, restartPolicy='Never')}}


def cron_job(name, job, schedule='0 0 29 2 *', **spec):
    return manifest('batch/v1', 'CronJob', name, {'schedule': schedule, 'jobTemplate': {'spec': job}, **spec})


def claim(name, **spec):
    size = {'requests': {'storage': '16Mi'}}
    return manifest('v1', 'PersistentVolumeClaim', name, {'accessModes': ['ReadWriteOnce'], 'resources': size, **spec})


def pod_with_claim(name, node, script='exec sleep 1000'):
    """Returns a pod that has the claim of the same name at /data."""
    container = {'volumeMounts': [{'name': 'data', 'mountPath': '/data'}]}
    volumes = [{'name': 'data', 'persistentVolumeClaim': {'claimName': name}}]
    spec = pod_spec(script, container, volumes=volumes, nodeSelector={'kubernetes.io/hostname': node})
    return manifest('v1', 'Pod', name, spec)


def volume_name(t, claim_name):
    return t.api('GET', f'/api/v1/namespaces/NS/persistentvolumeclaims/{claim_name}')[1]['spec']['volumeName']


def push_image(t, tag):
    """Stores an image in the registry of the cluster."""
    archive = t.work + '/pushed.tar'
    t.d.archive(archive, tag, [t.base], {})
    must(t, f'image load -n {t.ns} {archive}')
