"""A followed tag gets a broken image, and then a good one.

Without a rollback: https://github.com/containrrr/watchtower/issues/90 and https://github.com/containrrr/watchtower/issues/542
Going on after a broken image: https://github.com/filecoin-saturn/L1-node/issues/32
"""
import time

from apps import support as a

expected = 'the broken image is rolled back and tried only once, the good one is deployed, and the next deployment keeps it'
PROJECT = '''
x-orlop: {rollout: {observation: 1s, progressDeadline: 10s}}
services:
  web:
    image: "box:1"
    command: sh -c "test $$RELEASE != broken && exec sleep 1000"
    restart: always
    stop_grace_period: 1s
    pull_refresh_after: 5s
    x-orlop: {follow: deploy}
'''


def check(t):
    def phases():
        app = t.api('GET', f'/apis/orlop.dev/v1/namespaces/NS/apps/{t.ns}')[1]
        return [revision['phase'] for revision in app['status']['revisions']]

    def reach(*wanted):
        end = time.monotonic() + 50
        while phases() != list(wanted) and time.monotonic() < end:
            time.sleep(0.5)
        t.want(phases() == list(wanted), f'the revisions are {phases()}, not {wanted}')

    def push(release):
        a.image(t, Env=['PATH=/bin', f'RELEASE={release}'])

    push('first')
    a.project(t, PROJECT)
    a.deployed(t)

    push('broken')
    reach('Succeeded', 'RolledBack')
    time.sleep(7)
    reach('Succeeded', 'RolledBack')

    push('second')
    reach('Succeeded', 'RolledBack', 'Succeeded')
    a.deployed(t)
    release = a.shell(t, 'web', 'echo $RELEASE')
    t.want(release == 'second', f'after the next deployment, {release} runs')
