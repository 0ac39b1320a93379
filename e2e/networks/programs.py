"""Programs that run inside the machines of a lab."""
import concurrent.futures, fcntl, glob, os, select, socket, socketserver, struct, threading, time
from collections import deque

from machines import fail, read

FAR_DELAY, ECHO_PORT, BULK_BYTES = 0.075, 8081, 256 * 1024
PROBE_TIMEOUT = 5 * int(os.environ.get('ORLOP_TIMEOUT_FACTOR', '1'))


def in_pod(*command):
    for path in glob.glob('/proc/[0-9]*/environ'):
        try:
            if 'LAB_POD=1' in read(path).split('\0'):
                os.execvp('nsenter', ['nsenter', f'--target={path.split("/")[2]}', '--net', *command])
        except OSError:
            continue
    fail('this host has no pod of `lab check`')


def echo():
    """Returns what it receives by TCP and UDP."""
    class Stream(socketserver.StreamRequestHandler):
        def handle(self):
            self.wfile.write(self.rfile.read())

    class Datagram(socketserver.BaseRequestHandler):
        def handle(self):
            self.request[1].sendto(self.request[0], self.client_address)

    # These sockets also accept IPv4.
    socketserver.TCPServer.address_family = socket.AF_INET6
    socketserver.ThreadingTCPServer.allow_reuse_address = socketserver.ThreadingTCPServer.daemon_threads = True
    threading.Thread(target=socketserver.UDPServer(('', ECHO_PORT), Datagram).serve_forever, daemon=True).start()
    socketserver.ThreadingTCPServer(('', ECHO_PORT), Stream).serve_forever()


def probe(own, *targets):
    """Prints the result for each target, which is a list of addresses with commas."""
    def tcp(ip, size):
        with socket.create_connection((ip, ECHO_PORT), PROBE_TIMEOUT) as stream:
            stream.sendall(bytes(size))
            stream.shutdown(socket.SHUT_WR)
            return len(stream.makefile('rb').read()) == size

    def udp(ip, size):
        with socket.socket(socket.AF_INET6 if ':' in ip else socket.AF_INET, socket.SOCK_DGRAM) as datagrams:
            datagrams.settimeout(PROBE_TIMEOUT / 3)
            datagrams.sendto(bytes(size), (ip, ECHO_PORT))
            return len(datagrams.recv(size)) == size

    def passes(test, ip, size, attempts):
        for _ in range(attempts):
            try:
                if test(ip, size):
                    return True
            except ConnectionRefusedError:
                time.sleep(1)
            except OSError:
                pass
        return False

    def result(ips):
        steps = (('FAIL', tcp, 1, 2), ('small', tcp, BULK_BYTES, 2), ('no-udp', udp, 4000, 3))
        failures = (name for name, test, size, attempts in steps for ip in ips.split(',') if not passes(test, ip, size, attempts))
        return next(failures, 'ok')

    passes(tcp, own.split(',')[0], 1, 30)
    with concurrent.futures.ThreadPoolExecutor(32) as pool:
        print(*pool.map(result, targets))


def delay(*names):
    """Connects two TAP devices through a queue. Not every kernel has netem."""
    tunsetiff, tap_without_header = 0x400454ca, 0x1002
    ends, queue = [os.open('/dev/net/tun', os.O_RDWR) for _ in names], deque()
    for end, name in zip(ends, names):
        fcntl.ioctl(end, tunsetiff, struct.pack('16sH22x', name.encode(), tap_without_header))
    while True:
        timeout = max(0, queue[0][0] - time.monotonic()) if queue else None
        for end in select.select(ends, [], [], timeout)[0]:
            queue.append((time.monotonic() + FAR_DELAY, ends[end == ends[0]], os.read(end, 65536)))
        while queue and queue[0][0] <= time.monotonic():
            try:
                os.write(*queue.popleft()[1:])
            except OSError:  # The device is down.
                pass
