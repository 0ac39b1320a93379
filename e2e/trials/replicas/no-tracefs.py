"""The agent of a primary cannot mount tracefs: a seccomp filter answers fsopen(2) as a kernel without that file system does."""
import ctypes
import errno
import os
import struct
import sys

expected = 'the volume works, `orlop status` names what the kernel lacks, and it does not show the replica as current'
own = True
FSOPEN = 430
PR_SET_SECCOMP = 22
SECCOMP_MODE_FILTER = 2


def check(t):
    # As a program, this file cannot import these.
    from replicas import machines, support as s

    with machines.cluster(t, 2) as network:
        primary = network.hosts[1]
        # The runtime needs fsopen too, so the pod starts first.
        s.start_app(t, primary.name, annotations={})
        s.write(t, 'orders')
        primary.stop('agent')
        primary.wrapper = f'{sys.executable} {__file__}'
        primary.start('agent')
        s.ok(t, f'annotate pvc data -n {t.ns} orlop.dev/replicate=true')

        s.finding(t, 'ReplicaUnsupported', 40)
        t.want(any('tracefs' in it for it in s.findings(t)), f'no finding names tracefs: {s.findings(t)}')
        t.want(s.shown(t).get('state') != 'current', f'status shows {s.shown(t)}')

        primary.stop('agent')
        primary.wrapper = ''
        primary.start('agent')
        s.protected(t)
        network.hosts[0].want_replica_row('orders')


def run_without_fsopen(command):
    load_number = (0x20, 0, 0, 0)
    skip_unless_fsopen = (0x15, 0, 1, FSOPEN)
    fail = (0x06, 0, 0, 0x50000 | errno.ENODEV)
    allow = (0x06, 0, 0, 0x7FFF0000)
    instructions = [load_number, skip_unless_fsopen, fail, allow]

    code = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *it) for it in instructions))
    program = struct.pack('HP', len(instructions), ctypes.addressof(code))
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_SECCOMP, ctypes.c_ulong(SECCOMP_MODE_FILTER), program):
        raise OSError(ctypes.get_errno(), 'cannot install the seccomp filter')
    os.execv(command[0], command)


if __name__ == '__main__':
    run_without_fsopen(sys.argv[1:])
