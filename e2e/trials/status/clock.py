"""Problems that take minutes or weeks to appear. The clock of the server is set ahead instead."""
from operations import hosts
from status import support as s
from status.support import finding, summary

expected = '`orlop status` says what cluster-health.md says about things that are overdue'
own = True
MINUTE = 60
DAY = 24 * 60 * MINUTE


def restart(t, server, *flags):
    server.stop('server')
    server.start('server', '--enable-agent', *flags)
    t.want(t.until(lambda: server.orlop('get --raw /readyz') == 'ok', 90), server.last_line('server'))


def check(t):
    with hosts.network(t, 2, clock=True) as network:
        server, agent = network.hosts
        status = s.Status(t, s.on_host(server))
        repository = f'{t.work}/backups'
        key = f'{t.work}/key'
        schedule = ['--backup-repository', repository, '--backup-key-file', key, '--backup-schedule', '0 0 * * *']
        network.install([server], [agent])
        create_objects(t, agent)

        # The record of a schedule stays if the leader has none, and another server has written it.
        server.orlop(f'backup create --repository {repository} --key-file {key}')
        restart(t, server, *schedule)
        status.shows({'a schedule': [summary('backups', '^schedule')]})
        record = s.must(t, 'get configmap orlop-backups -n kube-system -o json')
        t.api('PUT', '/api/v1/namespaces/kube-system/configmaps/orlop-backups', record.replace(server.name, 'other'))
        restart(t, server)
        s.push_image(t, 'shop:1')

        check_next_month(t, status, server, agent)

        # The node has the data of the claim, and one of the two copies of the image.
        restart(t, server, *schedule)
        agent.power_off()
        status.shows({'Before that, one copy is a warning': [finding('images', 'warning', 'shop', '^SingleCopy')]})
        server.set_clock(30 * DAY)
        status.shows({
            'An image has had only one copy for 10 minutes': [finding('images', 'problem', 'shop', '^SingleCopy')],
            'The last scheduled backup has failed or has not read a claim': [
                finding('backups', 'problem', 'schedule', '^BackupFailed.*could not back up 1 volume'),
            ],
        })


def create_objects(t, agent):
    quota = s.manifest('v1', 'ResourceQuota', 'no-jobs', {'hard': {'count/jobs.batch': '0'}})
    s.apply(
        t,
        s.claim('db'),
        s.pod_with_claim('db', agent.name),
        s.service('no-address', type='LoadBalancer', loadBalancerClass='example.com/missing'),
        quota,
        s.cron_job('daily', s.job_spec('true'), '0 0 * * *'),
    )
    t.running('db', 90)


def check_next_month(t, status, server, agent):
    """The agent cannot store a renewed certificate, and its present one is valid for 30 days."""
    renewed = f'{agent.agent_dir}/nodes/{agent.name}/agent.renewed'
    agent.run(f'mkdir {renewed}')
    server.orlop(f'kubeconfig --client-name admin --org system:masters --validity-period 720h '
                 f'--data-dir {server.server_dir} > /run/monthly')
    server.set_clock(29 * DAY)
    t.want(t.until(lambda: "cannot renew the node's certificate" in agent.log('agent'), 60), agent.last_line('agent'))
    status.shows({
        "A node's certificate expires within 2 days": [finding('certificates', 'problem', 'host-2', '^CertificateNotRenewed')],
        'A CronJob has missed a run': [finding('jobs', 'problem', 'daily', 'quota|has not started its run')],
        'A load balancer without an address': [finding('services', 'problem', 'no-address', '^NoExternalAddress')],
        'Two in a row were skipped': [finding('backups', 'problem', 'schedule', '^BackupOverdue')],
    })
    s.Status(t, status.run, '--kubeconfig /run/monthly').shows({
        'The same limit applies to your certificate': [
            finding('certificates', 'problem', 'client', '^CertificateExpiry'),
        ],
    })

    agent.run(f'rmdir {renewed}')
    status.shows({"A node's certificate expires within 2 days": [s.Check('certificates', lambda found: not found['findings'])]})

    server.orlop('delete configmap orlop-backups -n kube-system')
    status.shows({'So is one whose backup is older than a week': [finding('backups', 'warning', 'db', '^BackupTooOld')]})
