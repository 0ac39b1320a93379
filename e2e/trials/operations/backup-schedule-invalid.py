"""A typing error in the schedule is in the configuration file of a server that restarts."""
from storage import support as s

expected = 'a server with an invalid --backup-schedule starts, and `orlop status` reports the schedule'
own = True


def check(t):
    t.start(args=['--backup-repository', t.work + '/backups', '--backup-key-file', t.work + '/key', '--backup-schedule', 'nightly',
                  '--runtime', 'hollow'])
    s.must(t, s.backup(t, 'create'))
    t.want(t.until(lambda: 'is invalid' in str(s.section(t, 'backups')), 30, 1), s.section(t, 'backups'))
