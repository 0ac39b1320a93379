//! The TUN device. The kernel passes TCP in units of up to 64 KiB, which are split and joined here
//! (TSO and GRO).

use std::io;

use tun_rs::{DeviceBuilder, GROTable, IDEAL_BATCH_SIZE, SyncDevice, VIRTIO_NET_HDR_LEN};
use wireguard_core::MAX_MTU;

/// Size in bytes of the largest IP packet.
const MAX_PACKET: usize = u16::MAX as usize;
/// Maximum number of packets that wait to be joined.
const WRITE_BATCH: usize = 48;

/// Buffers for the packets of one read.
pub(crate) struct Reader {
    unsplit: Vec<u8>,
    packets: Vec<Vec<u8>>,
    sizes: Vec<usize>,
}

/// Packets that wait to be written.
pub(crate) struct Writer {
    table: GROTable,
    packets: Vec<Vec<u8>>,
    count: usize,
}

/// Creates the device, or opens the device of an earlier process. It stays when this process exits,
/// with its addresses and routes: packets are then dropped, and connections survive.
pub(crate) fn open() -> io::Result<SyncDevice> {
    let device = DeviceBuilder::new()
        .name(overlay::DEVICE)
        .mtu(MAX_MTU)
        .offload(true)
        .build_sync()?;
    device.persist()?;
    device.set_nonblocking(true)?;
    Ok(device)
}

// === impl Reader ===

impl Reader {
    pub(crate) fn new() -> Reader {
        Reader {
            unsplit: vec![0; VIRTIO_NET_HDR_LEN + MAX_PACKET],
            packets: vec![vec![0; MAX_MTU.into()]; IDEAL_BATCH_SIZE],
            sizes: vec![0; IDEAL_BATCH_SIZE],
        }
    }

    /// Reads the next packets.
    pub(crate) fn read(&mut self, device: &SyncDevice) -> io::Result<impl Iterator<Item = &[u8]>> {
        let count =
            device.recv_multiple(&mut self.unsplit, &mut self.packets, &mut self.sizes, 0)?;
        Ok(self
            .packets
            .iter()
            .zip(&self.sizes)
            .take(count)
            .filter_map(|(packet, size)| packet.get(..*size)))
    }
}

// === impl Writer ===

impl Writer {
    pub(crate) fn new() -> Writer {
        // Packets are only joined within the capacity of a buffer. Pages that are never used need
        // no memory.
        let packets = (0..WRITE_BATCH)
            .map(|_| Vec::with_capacity(2 * VIRTIO_NET_HDR_LEN + MAX_PACKET))
            .collect();
        Writer {
            table: GROTable::new(),
            packets,
            count: 0,
        }
    }

    /// Adds a packet. It is written with the next [`Writer::flush`] at the latest.
    pub(crate) fn push(&mut self, device: &SyncDevice, packet: &[u8]) {
        if self.count == WRITE_BATCH {
            self.flush(device);
        }
        let buffer = &mut self.packets[self.count];
        buffer.clear();
        buffer.resize(VIRTIO_NET_HDR_LEN, 0);
        buffer.extend_from_slice(packet);
        self.count += 1;
    }

    pub(crate) fn flush(&mut self, device: &SyncDevice) {
        let packets = &mut self.packets[..std::mem::take(&mut self.count)];
        if let Err(error) = device.send_multiple(&mut self.table, packets, VIRTIO_NET_HDR_LEN) {
            tracing::debug!(%error, "the kernel has refused a packet");
        }
    }
}
