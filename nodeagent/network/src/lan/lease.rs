//! Runs the DHCP client of an interface, and keeps its lease in a file.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use atomic_file::{Access, Durability};
use cni_core::Attachment;
use hostnet::packet_socket::PacketSocket;
use pod_network_core::dhcp::{DhcpClient, Lease, REPLY_BYTES};

const BROADCAST: [u8; 6] = [0xff; 6];

/// Content of the file: the time of the write, and the lease with an expiry that is relative to it.
type Saved = (SystemTime, Option<Lease>);

/// DHCP client with its clock and its file.
pub(super) struct LeaseKeeper {
    pub(super) client: DhcpClient,
    started: Instant,
    file: PathBuf,
}

impl LeaseKeeper {
    /// Continues with the saved lease, if there is one.
    pub(super) fn load(config: &Attachment) -> Self {
        let path = &config.lease_file;
        let saved = std::fs::read(path)
            .and_then(|bytes| serde_json::from_slice::<Saved>(&bytes).map_err(std::io::Error::from))
            .inspect_err(|error| tracing::debug!(?path, %error, "no saved lease; requesting one"))
            .ok();
        let lease = saved.and_then(|(time, lease)| {
            // A clock that is behind, as after a boot without a battery, counts as no time passed.
            let age = time.elapsed().unwrap_or_default();
            Some(Lease {
                expires_at: lease?.expires_at.checked_sub(age)?,
                ..lease?
            })
        });
        let client = DhcpClient::new(config.mac, rand::random(), lease);
        Self {
            client,
            started: Instant::now(),
            file: config.lease_file.clone(),
        }
    }

    /// Returns the time that is left of a lease.
    pub(super) fn remaining(&self, lease: Lease) -> Duration {
        lease.expires_at.saturating_sub(self.started.elapsed())
    }

    /// Runs the client on a link of the network namespace at `netns`, until its lease changes or
    /// `limit` has passed.
    pub(super) async fn run(&mut self, netns: &Path, link: u32, limit: Duration) -> io::Result<()> {
        let socket = open(netns, link)?;
        let end = self.started.elapsed() + limit;
        let before = self.client.lease();

        while self.client.lease() == before && self.started.elapsed() < end {
            let wait = self
                .client
                .poll_timeout()
                .min(end)
                .saturating_sub(self.started.elapsed());
            if let Ok(packet) =
                tokio::time::timeout(wait, socket.receive(|bytes| Some(bytes.to_vec()))).await
            {
                self.client.handle_packet(&packet?, self.started.elapsed());
            }
            if let Some(packet) = self.client.handle_timeout(self.started.elapsed()) {
                socket.send(&packet, BROADCAST)?;
            }
        }
        if self.client.lease() != before {
            self.save();
        }
        Ok(())
    }

    /// Tells the server that another host has the address of the lease.
    pub(super) fn decline(&mut self, netns: &Path, link: u32) -> io::Result<()> {
        let packet = self.client.decline(self.started.elapsed());
        self.save();
        open(netns, link)?.send(&packet, BROADCAST)
    }

    /// Writes the file in the background: a full or stalled disk must not end the lease.
    fn save(&self) {
        let lease = self.client.lease().map(|lease| Lease {
            expires_at: self.remaining(lease),
            ..lease
        });
        let saved: Saved = (SystemTime::now(), lease);
        let file = self.file.clone();
        tokio::task::spawn_blocking(move || {
            let content = serde_json::json!(saved).to_string();
            if let Err(error) =
                atomic_file::write(&file, content.as_bytes(), Access::Owner, Durability::Synced)
            {
                tracing::warn!(?file, %error, "cannot save a DHCP lease");
            }
        });
    }
}

fn open(netns: &Path, link: u32) -> io::Result<PacketSocket> {
    PacketSocket::open(Some(netns), link, nix::libc::ETH_P_IP as u16, &REPLY_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_lease_is_shortened_by_its_age() {
        let folder = tempfile::tempdir().unwrap();
        let config = Attachment {
            lease_file: folder.path().join("lease"),
            ..Attachment::default()
        };
        assert_eq!(LeaseKeeper::load(&config).client.lease(), None);

        let minutes = |count: u64| Duration::from_secs(60 * count);
        let address = "192.0.2.5/24".parse().unwrap();
        let lease = Lease {
            address,
            router: None,
            server: [192, 0, 2, 1].into(),
            expires_at: minutes(10),
        };
        let now = SystemTime::now();
        for (time, expected) in [
            (now - minutes(4), Some(6)),
            (now - minutes(11), None),
            (now + minutes(5), Some(10)),
        ] {
            let saved: Saved = (time, Some(lease));
            std::fs::write(&config.lease_file, serde_json::to_vec(&saved).unwrap()).unwrap();
            let loaded = LeaseKeeper::load(&config).client.lease();
            assert_eq!(
                loaded.map(|lease| lease.expires_at.as_secs().div_ceil(60)),
                expected
            );
        }
    }
}
