"""Not a case: Ethernet segments with dnsmasq as their router.

A segment is a bridge in the network namespace of the cases, so a case is a machine on it, with the address of the router.
"""
import contextlib
import itertools
import os
import re
import shutil
import socket
import struct
import subprocess
import time
from pathlib import Path

from operations import hosts

NUMBERS = itertools.count(1)
# That of the bridges of operations/hosts.py.
ROUTER_MAC = '02:00:00:00:00:fe'
ETH_P_ALL = 3
# The type of the frame, and the start of a packet about IPv4 on Ethernet.
ARP = struct.pack('!HHHBB', 0x806, 1, 0x800, 6, 4)
# dnsmasq has no shorter leases than 2 minutes, so it asks for an early renewal.
RENEWAL_SECONDS = 8


def trials():
    return ()


class Segment:
    """`parent` is the name of its interface on the hosts, and `ports` has the other end of that for each host."""

    def __init__(self, t, bridge, prefix, parent, ports):
        self.t = t
        self.bridge = bridge
        self.prefix = prefix
        self.parent = parent
        self.ports = ports
        self.router = prefix + '.254'
        self.log = Path(t.work, bridge + '.log')
        self.dnsmasq = None

    def address(self, number):
        """Returns an address of the segment. DHCP has those from 20 to 199."""
        return f'{self.prefix}.{number}'

    def start_dhcp(self, reservations={}):
        """Like a home router, it also offers itself as default gateway and name server."""
        program = shutil.which('dnsmasq', path=os.environ['PATH'] + ':/usr/sbin')
        if not program:
            raise RuntimeError('needs dnsmasq')

        self.log.write_text('')
        self.dnsmasq = subprocess.Popen([
            program, '--keep-in-foreground', '--conf-file=/dev/null', '--user=root', '--pid-file=', '--port=0', '--no-ping',
            f'--interface={self.bridge}', '--bind-interfaces', f'--log-facility={self.log}', f'--dhcp-leasefile={self.log}.leases',
            '--dhcp-authoritative', f'--dhcp-range={self.address(20)},{self.address(199)},2m',
            f'--dhcp-option=option:T1,{RENEWAL_SECONDS}', f'--dhcp-option=option:dns-server,{self.router}',
            *(f'--dhcp-host={mac},{address}' for mac, address in reservations.items()),
        ], stdin=subprocess.DEVNULL)
        if not self.t.until(lambda: 'IP range' in self.log.read_text(), 20, 0.1):
            raise RuntimeError('dnsmasq does not start: ' + self.log.read_text())

    def stop_dhcp(self):
        if self.dnsmasq:
            self.dnsmasq.terminate()
            self.dnsmasq.wait()

    def messages(self, mac):
        """Returns the DHCP messages from and to a client since the start of the server, such as 'DISCOVER' and 'ACK 10.0.0.20'."""
        found = re.findall(rf'DHCP([A-Z]+)\(\w+\) ([\d.]+ )?{mac}', self.log.read_text())
        return [f'{kind} {address}'.strip() for kind, address in found]

    def plug(self, host):
        """Gives a host the parent interface, without an address."""
        port = f'{self.bridge}{host.name}'
        hosts.sh(f'ip link add {port} type veth peer name {self.parent} netns {host.init} && ip link set {port} master {self.bridge} up')
        host.run(f'ip link set {self.parent} up')
        self.ports[host] = port

    def unplug(self, host):
        """Deletes the parent interface. The kernel deletes its macvlan links too."""
        hosts.sh(f'ip link del {self.ports.pop(host)}')

    def send(self, destination, port, text):
        """Sends a datagram, also to a broadcast or multicast address."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, self.bridge.encode())
            sender.sendto(text.encode(), (destination, port))

    def holders(self, address, seconds=0.2):
        """Returns the names of the hosts from whose interface something answers ARP for an address."""
        return [host.name for host in self.ports if self.answers_arp(host, address, seconds)]

    def answers_arp(self, host, address, seconds=0.2):
        # The request bypasses the bridge: two holders with one MAC address differ only in their ports.
        mac = bytes.fromhex(ROUTER_MAC.replace(':', ''))
        target = socket.inet_aton(address)
        request = b'\xff' * 6 + mac + ARP + b'\0\1' + mac + socket.inet_aton(self.router) + bytes(6) + target

        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as link, contextlib.suppress(socket.timeout):
            link.bind((self.ports[host], ETH_P_ALL))
            link.send(request)
            end = time.monotonic() + seconds
            while (remaining := end - time.monotonic()) > 0:
                link.settimeout(remaining)
                frame, (_, _, direction, *_) = link.recvfrom(64)
                if direction != socket.PACKET_OUTGOING and frame[12:22] == ARP + b'\0\2' and frame[28:32] == target:
                    return True
        return False


@contextlib.contextmanager
def private(t):
    """Yields a segment for one case. It has no hosts and no DHCP server yet."""
    number = next(NUMBERS)
    made = Segment(t, f'lan{number}', f'10.78.{number}', f'enp{number}s0', {})
    hosts.sh(f'''set -e; ip link add {made.bridge} address {ROUTER_MAC} type bridge
        ip addr add {made.router}/24 dev {made.bridge}; ip link set {made.bridge} up''')
    try:
        yield made
    finally:
        made.stop_dhcp()
        for host in list(made.ports):
            made.unplug(host)
        hosts.sh(f'ip link del {made.bridge}')
