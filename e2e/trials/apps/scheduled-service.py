"""A scheduled service with a device, the name of its node, and a named volume that binds a folder of the project."""
from apps import support as a

expected = 'it does not run at deployment, `compose run` gives it all three, and `compose stop` and `start` suspend and resume it'
PROJECT = '''
services:
  report:
    image: "box:1"
    command: sh -c "cat /in/note && grep host.docker.internal /etc/hosts && true </dev/loops && echo opened"
    devices: ["/dev/loop-control:/dev/loops"]
    extra_hosts: ["host.docker.internal:host-gateway"]
    volumes: ["notes:/in:ro"]
    x-orlop: {schedule: "0 3 29 2 *", timeZone: Europe/Berlin}
volumes:
  notes: {driver_opts: {type: none, o: bind, device: ./notes}}
'''


def check(t):
    def compose(*args):
        done = a.orlop(t, 'compose', *args)
        t.want(done.code == 0, f'{" ".join(args)}: {done}')
        return done.text

    def cron_job():
        return t.api('GET', '/apis/batch/v1/namespaces/NS/cronjobs/report')[1]['spec']

    a.image(t)
    a.write(t, 'notes/note', 'from the project\n')
    a.project(t, PROJECT)
    a.deployed(t, '--yes')
    t.want(not a.names(t, 'report'), 'the deployment has run the service')
    listed = compose('ps')
    t.want('Scheduled (0 3 29 2 *)' in listed, listed)

    output = compose('run', '--rm', '-T', 'report')
    t.want('from the project' in output and 'opened' in output, output)
    t.want(any(f'{address}\thost.docker.internal' in output for address in a.nodes(t).values()), output)

    compose('stop', 'report')
    t.want(cron_job()['suspend'], 'stop has not suspended it')
    compose('start', 'report')
    resumed = cron_job()
    t.want(not resumed.get('suspend') and resumed['schedule'] == '0 3 29 2 *', f'after start: {resumed}')
