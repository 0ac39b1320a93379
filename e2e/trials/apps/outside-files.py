"""A pull request can make a project take any file of whoever deploys it, also through a link."""
import json, os, subprocess
from apps import support as a

expected = 'the plan names the cluster, and the real path of each file from outside the project, in text and in JSON'
PROJECT = '''
services:
  web: {image: "box:1", restart: always, stop_grace_period: 1s, secrets: [theme], env_file: [../shared.env]}
secrets:
  theme: {file: theme.css}
'''


def check(t):
    a.image(t)
    a.project(t, PROJECT)
    outside = [os.path.realpath(a.write(t, name, 'A=1')) for name in ('../id_ed25519', '../shared.env')]
    os.symlink('../id_ed25519', a.folder(t) + '/theme.css')

    plan = json.loads(a.deployed(t, '--dry-run', '-o', 'json', stderr=subprocess.DEVNULL).text)
    t.want(plan.get('outsideFiles') == outside and plan['cluster']['context'], plan)
    refused = a.deploy(t, '--wait=none')
    t.want(refused.code == 1 and '--yes' in refused.text, refused)

    # The last deployment needs no flag, because the confirmation is remembered.
    for flags in ['--dry-run'], ['--wait=none', '--yes'], ['--wait=none']:
        text = a.deployed(t, *flags).text
        t.want(all(part in text for part in [*outside, plan['cluster']['server']]), text)
