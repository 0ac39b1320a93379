"""Three servers should have the same share, but one has not mounted it. Its backups would go to its own disk."""
import os

from operations import hosts
from storage import support as s
from storage import targets

expected = '`backup enable` names the server that lacks the directory, and `status` does so if it is lost later'
own = True


def check(t):
    with hosts.network(t, 3) as network, targets.directory(t) as target:
        first, second, third = network.hosts
        network.install(network.hosts, [])
        os.mkdir(target.folder)
        third.run(f'mount -t tmpfs none {target.folder}')

        code, said = target.enable()
        t.want(code != 0 and f'server {third.name}:' in said, said)
        t.want(first.name not in said and second.name not in said, said)
        t.want(s.section(t, 'backups')['summary'] == 'none configured', s.section(t, 'backups'))

        third.run(f'umount {target.folder}')
        code, said = target.enable()
        t.want(code == 0, said)

        third.stop('server')
        code, said = target.enable()
        t.want(code != 0 and f'server {third.name}: it does not answer' in said, said)

        third.run(f'mount -t tmpfs none {target.folder}')
        third.start('server')
        t.want(t.until(lambda: f'on the server {third.name}' in str(s.section(t, 'backups')), 40, 2), s.section(t, 'backups'))
