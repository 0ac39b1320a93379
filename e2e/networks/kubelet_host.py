"""Makes a host of a lab a node with the kubelet of Kubernetes and containerd, by the commands of docs/guides/containerd.md.

Needs kubelet on the PATH, and Debian's containerd, runc and containernetworking-plugins; for gVisor also runsc.
"""
import json, os, re, shlex, shutil, subprocess, uuid

SOURCES = os.path.dirname(os.path.realpath(__file__))
GUIDE = f'{SOURCES}/../../docs/guides/containerd.md'
# The kubelet sets these for the whole machine, unless they have these values. Each host gets files that say so.
SYSCTLS = {'vm/overcommit_memory': 1, 'vm/panic_on_oom': 0, 'kernel/panic': 10, 'kernel/panic_on_oops': 1,
           'kernel/keys/root_maxkeys': 1000000, 'kernel/keys/root_maxbytes': 25000000}
# Gives the host its own /usr/lib/cni, and the cgroup $CGROUP in each hierarchy.
PREPARE = '''mkdir -p /run/cni-plugins /run/sysctls /etc/orlop/kubelet.conf.d
cp /usr/lib/cni/loopback /run/cni-plugins/ && mount --bind /run/cni-plugins /usr/lib/cni
ln -sf "$KUBELET" /usr/local/bin/kubelet
for top in $(awk '$3 ~ /^cgroup/ { print $2 }' /proc/mounts); do
    for dir in "$top/orlop" "$top$CGROUP"; do
        mkdir -p "$dir"
        for file in cpuset.cpus cpuset.mems; do
            if [ -f "$top/$file" ] && [ -z "$(cat "$dir/$file")" ]; then cat "$top/$file" >"$dir/$file"; fi
        done
    done
done
'''
# There is no registry. Without CAP_SYS_RESOURCE, a process cannot lower its OOM score.
CONTAINERD = '''version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/var/lib/containerd/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
'''


def guide(heading):
    """Returns the code blocks of a section of the guide."""
    with open(GUIDE) as file:
        section = file.read().split(f'\n## {heading}\n')[1].split('\n## ')[0]
    return re.findall(r'^```\w*\n(.*?)^```', section, re.M | re.S)


class KubeletHost:
    """The host `name` of the running lab in `directory`. `lab down` removes all that it starts."""

    def __init__(self, directory, name):
        self.directory, self.name = directory, name

    def run(self, script, stdin='', **variables):
        """Runs a script, and returns its output."""
        environment = {**os.environ, **variables, 'LAB_DIR': self.directory}
        done = subprocess.run([f'{SOURCES}/lab', 'run', self.name, 'sh', '-ec', script], input=stdin, env=environment,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        if done.returncode:
            raise RuntimeError(f'{script[:200]} on {self.name}: {done.stdout[-600:]}')
        return done.stdout

    def install(self, pause, archives):
        """Does what the packages do on a real host, and imports images. `pause` is the name of one of them."""
        kubelet = shutil.which('kubelet')
        if not kubelet:
            raise RuntimeError('kubelet is not on the PATH')
        cgroup = f'/orlop/kubelet-{uuid.uuid4().hex[:12]}'
        with open(f'{self.directory}/{self.name}/cgroups', 'a') as cgroups:
            print(cgroup, file=cgroups)
        self.run(PREPARE, KUBELET=kubelet, CGROUP=cgroup)
        for number, (path, value) in enumerate(SYSCTLS.items()):
            self.run(f'echo {value} >/run/sysctls/{number}; mount --bind /run/sysctls/{number} /proc/sys/{path}')

        # The disk of this machine may be nearly full.
        settings = {'apiVersion': 'kubelet.config.k8s.io/v1beta1', 'kind': 'KubeletConfiguration', 'cgroupRoot': cgroup,
                    'evictionHard': {'nodefs.available': '100Mi', 'imagefs.available': '100Mi'},
                    'imageGCHighThresholdPercent': 100, 'failCgroupV1': False,
                    'volumePluginDir': '/var/lib/kubelet/volume-plugins'}
        self.run('cat >/etc/orlop/kubelet.conf.d/lab.conf', json.dumps(settings))
        self.run('cat >/etc/containerd/config.toml', CONTAINERD.format(pause=pause))
        self.run('cat >/etc/systemd/system/containerd.service', '[Service]\nExecStart=containerd\nKillMode=process\n')
        self.run('systemctl start containerd')
        for archive in archives:
            self.run(f'ctr --namespace k8s.io images import {shlex.quote(str(archive))}')

    def join(self, command):
        """Joins the cluster. `command` is the output of `orlop token create`."""
        words = command.split()
        server, token = (words[words.index(flag) + 1] for flag in ('--join', '--token'))
        self.run(f'cp {shlex.quote(SOURCES)}/../../deploy/systemd/orlop-agent.service /etc/systemd/system/')
        self.run(guide('Join the cluster')[0], SERVER=server, TOKEN=token)

    def add_gvisor(self):
        """Adds the handler `runsc`."""
        script = guide('Run pods in gVisor')[0]
        if not shutil.which('containerd-shim-runsc-v1'):
            adapter = f'"io.containerd.runc.v2"\noptions.BinaryName = "{SOURCES}/runsc-adapter"'
            script = script.replace('"io.containerd.runsc.v1"', adapter)
        self.run(script)

    def logs(self):
        return self.run('journalctl')
