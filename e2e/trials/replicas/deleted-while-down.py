"""A claim is deleted while the host of its replica is off. The replica must not fill that disk for ever (longhorn#685)."""
from replicas import machines, support as s
from status.support import volume_name

expected = 'the claim is deleted without the host of its replica, and that host deletes the replica when it returns'
own = True


def check(t):
    with machines.cluster(t, 2) as network:
        primary, replica = network.hosts
        s.start_app(t, primary.name)
        s.write(t, 'orders')
        s.protected(t)
        replica.want_replica_row('orders')
        volume = volume_name(t, 'data')

        replica.power_off()
        s.ok(t, f'delete deployment,pvc data -n {t.ns} --timeout 30s')
        replica.power_on()

        def files():
            return [f'{host.name}: {path.name}' for host in network.hosts for path in host.volumes().rglob(f'*{volume}*')]

        t.until(lambda: not files(), 60, 1)
        t.want(not files(), f'these files stay: {files()}')
        t.want(t.until(lambda: t.api('GET', f'/api/v1/persistentvolumes/{volume}')[0] == 404), 'the PersistentVolume stays')
