"""Disks of the hosts of `lab up --disk`: a sparse file each, with ext4 for the data directories.

A disk is mounted only in the mount namespace of its host, so no other host or lab holds a copy of the mount. The kernel
unmounts it and detaches its loop device when that namespace ends.
"""
import collections, contextlib, errno, fcntl, glob, os, struct, subprocess, time

LOOP_CLR_FD, LOOP_GET_STATUS64, LOOP_INFO_SIZE = 0x4C01, 0x4C05, 232
EXT4_IOC_SHUTDOWN, NOLOGFLUSH, FITHAW = 0x8004587D, 2, 0xC0045878
RELEASE_TIMEOUT = 120

# Open loop device. `device`, `inode` and `rdevice` describe its backing file, as in stat(2).
Loop = collections.namedtuple('Loop', 'fd number device inode rdevice')


def create(image, size, contents):
    """Creates a file system of `size`, such as `3G`, with a copy of the directory `contents`."""
    subprocess.run(['truncate', f'--size={size}', image], check=True)
    # Without reserved blocks, the disk is full for root too when `df` says so.
    options = ['-q', '-b4096', '-m0', '-Elazy_itable_init=1,lazy_journal_init=1,nodiscard']
    subprocess.run(['mkfs.ext4', *options, '-d', contents, image], check=True)


def open_loops(stack, matches):
    """Returns the loop devices that match. They stay open until `stack` ends, so nobody can reuse their numbers."""
    found = []
    for path in glob.glob('/sys/block/loop*/loop'):
        with contextlib.ExitStack() as opened:
            try:
                fd = os.open(f'/dev/{path.split("/")[3]}', os.O_RDONLY)
                opened.callback(os.close, fd)
                info = fcntl.ioctl(fd, LOOP_GET_STATUS64, bytes(LOOP_INFO_SIZE))
            except OSError as error:
                # The device has been detached meanwhile, or the file system of its backing file has failed.
                if error.errno in (errno.ENXIO, errno.ENOENT, errno.EIO):
                    continue
                raise

            loop = Loop(fd, os.fstat(fd).st_rdev, *struct.unpack_from('3Q', info))
            if matches(loop):
                found.append(loop)
                stack.push(opened.pop_all())
    return found


def loops_of(stack, image):
    """Returns the loop device of a disk, followed by those of the volumes on it."""
    file = os.stat(image)
    layer = open_loops(stack, lambda loop: (loop.device, loop.inode) == (file.st_dev, file.st_ino))

    found = []
    while layer:
        found += layer
        numbers = {loop.number for loop in layer}
        # The backing file of a read-only block volume is another loop device.
        layer = open_loops(stack, lambda loop: loop.device in numbers or loop.rdevice in numbers)
    return found


def open_file_systems(stack, image, pid):
    """Returns a descriptor of each file system that the process `pid` has mounted from a disk or from its volumes.

    That of the disk is the first. They stay open until `stack` ends.
    """
    numbers = [loop.number for loop in loops_of(stack, image)]
    with open(f'/proc/{pid}/mountinfo') as file:
        mounts = [line.split() for line in file]

    found = {}
    for _, _, device, root, path, *_ in mounts:
        number = os.makedev(*map(int, device.split(':')))
        if number not in numbers or number in found or root != '/':
            continue
        # A volume may have been unmounted meanwhile.
        with contextlib.suppress(FileNotFoundError):
            path = path.replace(r'\040', ' ')
            fd = os.open(f'/proc/{pid}/root{path}', os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, fd)
            if os.fstat(fd).st_dev == number:
                found[number] = fd
    return [found[number] for number in numbers if number in found]


def discard_unsynced(file_system):
    """Drops what a file system has not written yet. All further writes and syncs fail, also those of its volumes."""
    fcntl.ioctl(file_system, EXT4_IOC_SHUTDOWN, struct.pack('I', NOLOGFLUSH))


def thaw(file_systems):
    """Thaws those that are frozen. Otherwise their writers could not be killed, and they would never be unmounted."""
    for file_system in file_systems:
        try:
            fcntl.ioctl(file_system, FITHAW, 0)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise


def release(image):
    """Detaches the volumes on the disk of a host that is off. Returns whether the disk is detached in time."""
    deadline = time.monotonic() + RELEASE_TIMEOUT
    while time.monotonic() < deadline:
        with contextlib.ExitStack() as stack:
            loops = loops_of(stack, image)
            if not loops:
                return True
            # Block volumes stay attached without a user. This takes effect when the last user is gone.
            for loop in loops:
                fcntl.ioctl(loop.fd, LOOP_CLR_FD)
        time.sleep(0.05)
    return False
