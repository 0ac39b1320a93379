"""NVIDIA's GPUs, without one: a CDI spec as `nvidia-ctk cdi generate` writes it, and a device plugin with NVIDIA's default strategy.

  k3s#4070, k3s#8248, k8s-device-plugin#477   the plugin's pod does not find the driver, and nothing names the runtime class
  k8s-device-plugin#87, #195, #1605           a pod without a request gets all GPUs, because its image asks for them
  k8s-device-plugin#61                        so does a pod that requests 0
  k8s-device-plugin#90                        a pod that requests one GPU takes all with the variable
  nvidia-container-toolkit#146                `unresolvable CDI devices` names no remedy
  nvidia-container-toolkit#450, #692          after an update of the driver, the spec names libraries that are gone
  docker/compose#6691, #12184                 Compose files ask for GPUs in four ways
"""
import glob, json, os, socket, sys

from apps import support as a
from lib.device_plugin import Plugin

own = True
VARIABLE = 'NVIDIA_VISIBLE_DEVICES'
PLUGINS = '/var/lib/kubelet/device-plugins'
UUIDS = ['GPU-2f68f999-7b41-e64a-3709-0c8c4fa756c0', 'GPU-e78e68c0-4e6a-737e-f9cc-4223fe50aead']
CUDA = {'Env': ['PATH=/bin', VARIABLE + '=all']}
LIST_GPUS = 'ls /dev | grep "^nvidia[0-9]"'

# Like nvidia-cdi-hook, it finds the container's root through the state and the bundle, and expects the mounts there.
HOOK = f'''#!{sys.executable}
import json, os, sys
bundle = json.load(sys.stdin)['bundle']
root = os.path.join(bundle, json.load(open(bundle + '/config.json'))['root']['path'])
assert os.environ['NVIDIA_CTK_DEBUG'] == 'false'
if sys.argv[1] == 'create-symlinks':
    target, link = sys.argv[3].split('::')
    os.symlink(target, root + link)
else:
    with open(root + '/etc/ld.so.cache', 'w') as out:
        out.write(open(root + sys.argv[3] + '/libcuda.so.1').read())
'''
DEVICE = '''
    - name: {name}
      containerEdits:
        deviceNodes:{nodes}
        additionalGids:
            - 44'''
NODES = '''
            - path: /dev/nvidia{index}
              hostPath: /dev/zero
              major: 1
              minor: 5
              fileMode: 438
              permissions: rwm
            - path: /dev/dri/renderD{render}
              hostPath: /dev/zero
              major: 1
              minor: 5
              fileMode: 432
              permissions: rwm
              gid: 44'''
SPEC = '''---
cdiVersion: 0.7.0
kind: nvidia.com/gpu
devices:{devices}
containerEdits:
    env:
        - NVIDIA_CTK_LIBCUDA_DIR=/usr/lib
        - NVIDIA_VISIBLE_DEVICES=void
    deviceNodes:
        - path: /dev/nvidiactl
          hostPath: /dev/null
    hooks:
        - hookName: createContainer
          path: {work}/nvidia-cdi-hook
          args:
            - nvidia-cdi-hook
            - create-symlinks
            - --link
            - libcuda.so.{version}::/usr/lib/libcuda.so.1
          env:
            - NVIDIA_CTK_DEBUG=false
        - hookName: createContainer
          path: {work}/nvidia-cdi-hook
          args:
            - nvidia-cdi-hook
            - update-ldcache
            - --folder
            - /usr/lib
          env:
            - NVIDIA_CTK_DEBUG=false
    mounts:
        - hostPath: {work}/socket
          containerPath: /run/nvidia-persistenced/socket
          options: [nosuid, nodev, rbind, rprivate, noexec]
        - hostPath: {work}/libcuda.so.{version}
          containerPath: /usr/lib/libcuda.so.{version}
          options: [ro, nosuid, nodev, rbind, rprivate]
'''


def node_folder(t):
    return glob.glob(t.cluster.folder + '/nodes/*')[0]


def install_driver(t, version):
    for library in glob.glob(t.work + '/libcuda.so.*'):
        os.unlink(library)
    with open(f'{t.work}/libcuda.so.{version}', 'w') as out:
        out.write(version)


def generate(t, version):
    nodes = [NODES.format(index=index, render=128 + index) for index in range(2)]
    named = [*zip(['"0"', '"1"'], nodes), *zip(UUIDS, nodes), ('all', ''.join(nodes))]
    devices = ''.join(DEVICE.format(name=name, nodes=text) for name, text in named)
    os.makedirs(node_folder(t) + '/cdi', exist_ok=True)
    with open(node_folder(t) + '/cdi/nvidia.yaml', 'w') as out:
        out.write(SPEC.format(devices=devices, work=t.work, version=version))


def start(t):
    """A node with a driver, but without its spec."""
    t.start()
    t.image('trials/cuda:1', **CUDA)
    install_driver(t, '550.54.14')
    with open(t.work + '/nvidia-cdi-hook', 'w') as out:
        out.write(HOOK)
    os.chmod(t.work + '/nvidia-cdi-hook', 0o755)
    with socket.socket(socket.AF_UNIX) as persistenced:
        persistenced.bind(t.work + '/socket')


def pod(t, name, script=LIST_GPUS, runtime='nvidia', value=None, gpus=None, volumes=None, **container):
    container = {'name': 'c', 'image': 'trials/cuda:1', 'command': ['sh', '-c', script + '; true'], **container}
    if value:
        container['env'] = [{'name': VARIABLE, 'value': value}]
    if gpus is not None:
        container['resources'] = {'limits': {'nvidia.com/gpu': gpus}}
    spec = {'runtimeClassName': runtime, 'restartPolicy': 'Never', 'containers': [container], 'volumes': volumes}
    t.apply(json.dumps({'apiVersion': 'v1', 'kind': 'Pod', 'metadata': {'name': name}, 'spec': spec}))


def sees(t, name, wanted):
    seen = t.logs(name, seconds=60)
    t.want(seen.split() == wanted.split(), f'{name} prints {seen!r}, not {wanted!r}')


def warns(t, name, text):
    t.want(t.until(lambda: text in t.why(name)), f'{name} is not told {text!r}: {t.why(name)}')


def plugin_pod(t, name, runtime='nvidia'):
    """Has the privileges of NVIDIA's DaemonSet."""
    pod(t, name, runtime=runtime, securityContext={'allowPrivilegeEscalation': False, 'capabilities': {'drop': ['ALL']}},
        volumes=[{'name': 'plugins', 'hostPath': {'path': PLUGINS, 'type': 'Directory'}}],
        volumeMounts=[{'name': 'plugins', 'mountPath': PLUGINS}])


def start_plugin(t):
    generate(t, '550.54.14')
    plugin_pod(t, 'plugin')
    sees(t, 'plugin', 'nvidia0 nvidia1')

    folder = node_folder(t) + '/kubelet/device-plugins'
    t.want(t.until(lambda: os.path.exists(folder + '/kubelet.sock')), 'no kubelet.sock')
    Plugin(folder, UUIDS)
    allocatable = lambda: t.api('GET', '/api/v1/nodes')[1]['items'][0]['status']['allocatable']
    t.want(t.until(lambda: allocatable().get('nvidia.com/gpu') == '2'), allocatable())


def variable(t):
    start(t)
    generate(t, '550.54.14')
    handlers = [it['name'] for it in t.api('GET', '/api/v1/nodes')[1]['items'][0]['status']['runtimeHandlers'] if 'name' in it]
    t.want({'nvidia', 'nvidia-cdi'} <= set(handlers), handlers)

    t.kubectl('create', 'configmap', 'gpus', f'--from-literal={VARIABLE}=0')
    pod(t, 'image')
    pod(t, 'env', value='0', runtime='nvidia-cdi')
    pod(t, 'env-from', envFrom=[{'configMapRef': {'name': 'gpus'}}], image='trials/base:1')
    pod(t, 'zero', gpus=0)
    for name in ['image', 'env', 'env-from', 'zero']:
        sees(t, name, '')
        warns(t, name, 'add nvidia.com/gpu')
    pod(t, 'cpu', runtime=None)
    sees(t, 'cpu', '')
    t.want(VARIABLE not in t.why('cpu'), t.why('cpu'))

    # A chart can bring the class, which Helm refuses if it exists.
    for name in ['nvidia', 'gpu']:
        created = t.api('POST', '/apis/node.k8s.io/v1/runtimeclasses', {'metadata': {'name': name}, 'handler': 'nvidia'})
        t.want(created[0] == 201, created)
        pod(t, name, runtime=name, value='1', securityContext={'privileged': True})
        sees(t, name, 'nvidia1')


def spec(t):
    start(t)
    script = 'cat /etc/ld.so.cache'
    pod(t, 'missing', script, securityContext={'privileged': True})
    warns(t, 'missing', 'nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml')
    generate(t, '550.54.14')
    sees(t, 'missing', '550.54.14')

    install_driver(t, '550.67')
    pod(t, 'outdated', script, securityContext={'privileged': True})
    warns(t, 'outdated', f'nvidia-ctk cdi generate --output={node_folder(t)}/cdi/nvidia.yaml')
    generate(t, '550.67')
    sees(t, 'outdated', '550.67')


def plugin(t):
    start(t)
    plugin_pod(t, 'without-class', runtime=None)
    warns(t, 'without-class', 'set runtimeClassName: nvidia')
    start_plugin(t)

    count = LIST_GPUS + ' | wc -l'
    for name, how in {'one': {}, 'no-class': {'runtime': None}, 'all': {'value': 'all'}, 'both': {'value': '0,1'}}.items():
        pod(t, name, count, gpus=1, **how)
        sees(t, name, '1')
    warns(t, 'both', 'only the GPUs that are allocated')

    # Each field of the spec has its effect, also for a container that is as restricted as possible.
    script = f'''echo $NVIDIA_CTK_LIBCUDA_DIR ${VARIABLE}; id -G | grep -ow 44; stat -c '%a %g' /dev/dri/renderD129
        head -c 1 /dev/dri/renderD129 | wc -c; head -c 2 /dev/nvidia1 | wc -c; ls /dev/nvidiactl; cat /etc/ld.so.cache; echo
        test -S /run/nvidia-persistenced/socket && echo socket; grep libcuda /proc/mounts | grep -o ' ro,nosuid,nodev' '''
    context = {'runAsUser': 1000, 'readOnlyRootFilesystem': True, 'allowPrivilegeEscalation': False, 'capabilities': {'drop': ['ALL']}}
    pod(t, 'fields', script, gpus=2, securityContext=context)
    sees(t, 'fields', '/usr/lib void 44 660 44 1 2 /dev/nvidiactl 550.54.14 socket ro,nosuid,nodev')


def compose(t):
    def deploy(settings):
        a.project(t, 'services: {web: {image: "box:1", restart: always, stop_grace_period: 1s, ' + settings + '}}')
        return a.deploy(t)

    def reservation(device):
        return 'deploy: {resources: {reservations: {devices: [{capabilities: [gpu], ' + device + '}]}}}'

    start(t)
    a.image(t, **CUDA)
    done = deploy('gpus: all')
    t.want(done.code == 1 and 'device plugin' in done.text, f'without a plugin: {done}')
    start_plugin(t)

    for settings, advice in {
        'runtime: nvidia': 'add gpus: [{count: 1}]',
        'devices: ["nvidia.com/gpu=all"]': 'replace it with gpus: [{count: 1}]',
        reservation('driver: cdi, device_ids: ["nvidia.com/gpu=all"]'): 'driver: nvidia and count: 1',
        reservation('driver: nvidia, device_ids: ["0"]'): 'use count',
    }.items():
        done = deploy(settings)
        t.want(done.code == 1 and advice in done.text, f'{settings}: {done.text}')

    for settings, count in {'runtime: nvidia, gpus: [{count: 1}]': '1', reservation('driver: nvidia, count: 2'): '2', 'gpus: all': '1'}.items():
        done = deploy(settings)
        t.want(done.code == 0, f'{settings}: {done}')
        seen = a.shell(t, 'web', LIST_GPUS + ' | wc -l')
        t.want(seen == count, f'{settings}: {seen!r} GPUs')


def trials():
    yield 'variable', 'the variable gives GPUs only to a privileged container, and other pods that expect one get an event', variable
    yield 'spec', 'a missing or outdated CDI spec gives an event with the command, after which the pod starts', spec
    yield 'plugin', "the plugin's pod sees all GPUs, and other pods those that are allocated to them, with the driver", plugin
    yield 'compose', 'a service gets the GPUs that it reserves, and other ways to ask are refused with advice that works', compose
