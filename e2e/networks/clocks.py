"""Wall clocks of the hosts of `lab up --clocks`. Each host preloads clock.c, which maps a file with the offset."""
import mmap, os, shutil, subprocess

from machines import DIR, SOURCES, fail, write

# Directory in /var/lib of a host, with the library and the offset.
NAME = 'lab-clock'


def install_clocks(hosts):
    """Installs the library on hosts that have not started yet, with an offset of 0."""
    library = f'{DIR}/clock.so'
    flags = ['-O2', '-shared', '-fPIC', f'-DOFFSET_FILE="/var/lib/{NAME}/offset"']
    subprocess.run(['cc', *flags, '-o', library, f'{SOURCES}/clock.c', '-ldl'], check=True)

    for host in hosts:
        directory = f'{DIR}/{host}/lib/{NAME}'
        preload = f'{DIR}/{host}/etc/ld.so.preload'
        os.mkdir(directory)
        shutil.copy(library, directory)
        write(f'{directory}/offset', '\0' * 8)
        write(preload, f'/var/lib/{NAME}/clock.so\n')
        # Processes of all users read them.
        subprocess.run(['chmod', '-R', 'a+rX', directory, preload], check=True)


def set_clock(host, seconds):
    """Sets the offset of a host's wall clock from the real one."""
    path = f'{DIR}/{host}/lib/{NAME}/offset'
    if not os.path.exists(path):
        fail(f'{host} has no clock of its own; see `lab hosts`, and use `lab up --clocks`')
    try:
        offset = int(seconds)
    except ValueError:
        fail(f'expected a whole number of seconds, but got {seconds}')

    # One aligned store, so that no process reads half of the value.
    with open(path, 'r+b') as file, mmap.mmap(file.fileno(), 8) as memory, memoryview(memory).cast('q') as values:
        values[0] = offset
