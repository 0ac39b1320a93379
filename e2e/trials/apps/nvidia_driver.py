"""A stand-in for NVIDIA's driver with two GPUs, and for the command `nvidia-ctk cdi generate`."""

import socket
import sys
from pathlib import Path

GPU_IDS = ["GPU-2f68f999-7b41-e64a-3709-0c8c4fa756c0", "GPU-e78e68c0-4e6a-737e-f9cc-4223fe50aead"]

# Like nvidia-cdi-hook, this hook finds the container's root through the state and the bundle, and
# expects the mounts there. It writes the version of the driver to /etc/ld.so.cache.
HOOK = f"""#!{sys.executable}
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
"""
DEVICE = """
    - name: {name}
      containerEdits:
        deviceNodes:{nodes}
        additionalGids:
            - 44"""
NODES = """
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
              gid: 44"""
SPEC = """---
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
          path: {folder}/nvidia-cdi-hook
          args:
            - nvidia-cdi-hook
            - create-symlinks
            - --link
            - libcuda.so.{version}::/usr/lib/libcuda.so.1
          env:
            - NVIDIA_CTK_DEBUG=false
        - hookName: createContainer
          path: {folder}/nvidia-cdi-hook
          args:
            - nvidia-cdi-hook
            - update-ldcache
            - --folder
            - /usr/lib
          env:
            - NVIDIA_CTK_DEBUG=false
    mounts:
        - hostPath: {folder}/socket
          containerPath: /run/nvidia-persistenced/socket
          options: [nosuid, nodev, rbind, rprivate, noexec]
        - hostPath: {folder}/libcuda.so.{version}
          containerPath: /usr/lib/libcuda.so.{version}
          options: [ro, nosuid, nodev, rbind, rprivate]
"""


class Driver:
    """The files of the driver in `folder`. Its CDI spec exists only after `generate_spec`."""

    def __init__(self, folder: Path, spec_path: Path) -> None:
        self.folder = folder
        self.spec_path = spec_path
        self.install("550.54.14")

        hook = folder / "nvidia-cdi-hook"
        hook.write_text(HOOK)
        hook.chmod(0o755)

        with socket.socket(socket.AF_UNIX) as persistence_daemon:
            persistence_daemon.bind(str(folder / "socket"))

    def install(self, version: str) -> None:
        """Replaces the library, which makes an existing spec outdated."""
        for library in self.folder.glob("libcuda.so.*"):
            library.unlink()
        (self.folder / f"libcuda.so.{version}").write_text(version)
        self.version = version

    def generate_spec(self) -> None:
        """Writes a spec that names each GPU by its index and its ID, and both GPUs as "all"."""
        nodes_by_name = {}
        all_nodes = ""
        for index, gpu_id in enumerate(GPU_IDS):
            nodes = NODES.format(index=index, render=128 + index)
            nodes_by_name[f'"{index}"'] = nodes
            nodes_by_name[gpu_id] = nodes
            all_nodes += nodes
        nodes_by_name["all"] = all_nodes

        devices = [DEVICE.format(name=name, nodes=nodes) for name, nodes in nodes_by_name.items()]
        spec = SPEC.format(devices="".join(devices), folder=self.folder, version=self.version)
        self.spec_path.parent.mkdir(exist_ok=True)
        self.spec_path.write_text(spec)
