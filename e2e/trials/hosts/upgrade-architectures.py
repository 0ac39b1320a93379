import hashlib

from hosts import support

expected = '`orlop upgrade` gives each host the binary for its architecture, also behind NAT, and leaves a skipped node alone'
own = True

# Offset of `e_machine` in an ELF file, and its values for x86_64 and aarch64.
MACHINE = 18
MACHINES = {62, 183}


def for_other_architecture(path):
    """Returns a file that passes for the same release on another architecture."""
    with open(path, 'rb') as file:
        content = bytearray(file.read())
    content[MACHINE] = (MACHINES - {content[MACHINE]}).pop()
    with open(path + '-other', 'wb') as file:
        file.write(content)
    return file.name


def has_binary(lab, host, path):
    with open(path, 'rb') as file:
        digest = hashlib.sha256(file.read()).hexdigest()
    return lab.must(host, 'sha256sum </usr/local/bin/orlop').startswith(digest)


def check(t):
    with support.lab(t, 'a=cloud b=public c=public laptop=home') as lab:
        lab.add('a', 'b', 'c')
        binary = lab.next_release()
        other = for_other_architecture(binary)

        code, output = lab.orlop(f'upgrade --binary {other}')
        t.want(code != 0 and 'nothing was changed' in output, f'exit status {code}: {output[-300:]}')

        lab.ok(f'upgrade --binary {other} --binary {binary} --skip-node c --timeout 75s')
        t.want(has_binary(lab, 'a', binary), 'the server has another binary')
        t.want(has_binary(lab, 'b', binary), 'the node has another binary')
        t.want(has_binary(lab, 'c', t.orlop), 'the skipped node was upgraded')
