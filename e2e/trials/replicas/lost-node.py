"""The node of a Deployment with two volumes is lost for good. The pod must move (longhorn#7542), and the volumes must get another
replica when the node is removed (longhorn#2235)."""
import re
import time

from operations import receiver
from replicas import machines, support as s

expected = 'the volumes of a pod are copied at one moment; the command in the alert for their lost node brings the pod back'
own = True
CLAIMS = ['first', 'second']
# The first volume is never behind the second one, and at most one number ahead.
WRITER = '''echo found $(cat /first/row) $(cat /second/row)
number=$(cat /first/row || echo 0)
while sleep 0.02; do
    number=$((number + 1))
    for volume in first second; do echo $number | dd of=/$volume/row conv=notrunc,fsync 2>/dev/null; done
done'''


def check(t):
    with machines.cluster(t, 3) as network:
        entry, primary, replica = network.hosts
        s.cordon(t, entry.name)
        s.start_on(t, primary.name, 'app', *(s.claim(name, s.REPLICATED) for name in CLAIMS), s.workload('app', CLAIMS, WRITER))
        calls = receiver.start(t, network.prefix + '.254')
        for name in CLAIMS:
            s.protected(t, name)

        seen = ''
        for _ in range(3):
            t.want(t.until(lambda: replica.replica_row('second') not in ('', seen), 30, 1), f'no progress: {s.evidence(t, "second")}')
            with primary.cut_off():
                time.sleep(1)
                first, seen = map(replica.replica_row, CLAIMS)
            want_one_moment(t, first, seen)

        primary.power_off()
        command = t.until(lambda: re.search(r'orlop (volume failover [\w-]+)', str(calls)), 120, 1)
        t.want(command, f'no alert has the command: {[message for _, message in calls if message]}')
        plan = s.orlop(t, *command[1].split(), '--dry-run')[1]
        t.want(all(name in plan for name in CLAIMS) and s.replication(t, 'first')[0]['primary'] == primary.name, f'the dry run: {plan}')
        s.ok(t, command[1])

        pod = s.pod(t, 'app', replica.name, seconds=0)
        found = t.until(lambda: re.search(r'found (\d+) (\d+)', t.kubectl('logs', pod)[1]), 10)
        t.want(found and int(found[2]) >= int(seen), f'the replica had {seen}, but the pod says: {t.kubectl("logs", pod)}')
        want_one_moment(t, *found.groups())
        s.ok(t, command[1])
        t.want(s.pod(t, 'app') == pod, 'the second failover has replaced the pod')

        s.cordon(t, entry.name, False)
        s.ok(t, f'node remove {primary.name} --dead')
        for name in CLAIMS:
            s.protected(t, name, replica=entry.name)


def want_one_moment(t, first, second):
    t.want(first.isdigit() and second.isdigit() and int(first) - int(second) in (0, 1), f'the volumes have {first!r} and {second!r}')
