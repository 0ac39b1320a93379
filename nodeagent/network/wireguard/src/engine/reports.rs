//! What the process tells the kernel, the disk, the servers and the agent.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use overlay::peers::Registration;
use overlay::status::{HostReport, PathKind, PeerReport};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use wireguard_core::ordering::next_registration;
use wireguard_core::paths::Path;
use wireguard_core::routes::plan_routes;

use super::Engine;
use super::peer::Peer;
use crate::control::LocalStatus;
use crate::helper::{Helper, Request};
use crate::kernel::{Applied, CHECK_INTERVAL, Desired};
use crate::state::SavedPeers;

/// Interval of reports in which only the round-trip times have changed.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum time between two writes of the peers.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Channels to the other tasks, and the problems to report.
#[derive(Default)]
pub(super) struct Outputs {
    pub(super) desired: watch::Sender<Desired>,
    pub(super) applied: watch::Sender<Applied>,
    pub(super) saved: watch::Sender<SavedPeers>,
    pub(super) disk_error: watch::Sender<Option<String>>,
    pub(super) registration: watch::Sender<Registration>,
    pub(super) report: watch::Sender<HostReport>,
    pub(super) status: watch::Sender<LocalStatus>,
    /// Reason why the last connection to a server has failed.
    pub(super) connect_error: Option<String>,
    /// Reason why a server has not stored the keys.
    pub(super) rejection: Option<String>,
    pub(super) key_error: Option<String>,
    reported_at: Duration,
    /// Last report, without round-trip times.
    summary: HostReport,
}

fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    if *sender.borrow() != value {
        sender.send_replace(value);
    }
}

// === impl Outputs ===

impl Outputs {
    pub(super) fn new(launch: String, saved: SavedPeers) -> Outputs {
        let status = watch::Sender::new(LocalStatus {
            launch,
            ..LocalStatus::default()
        });
        Outputs {
            status,
            saved: watch::Sender::new(saved),
            ..Outputs::default()
        }
    }

    /// Starts to apply each change to the kernel, and to restore what other programs remove. It
    /// ends if the helper exits.
    pub(super) fn keep_configured(&self, helper: Helper) -> JoinHandle<io::Error> {
        let mut desired = self.desired.subscribe();
        let applied = self.applied.clone();
        tokio::spawn(async move {
            loop {
                let wanted = desired.borrow_and_update().clone();
                let state = match helper.call::<Applied>(Request::Configure(wanted)).await {
                    Ok(state) => state,
                    Err(error) if error.kind() != io::ErrorKind::Other => return error,
                    Err(error) => Applied {
                        error: Some(error.to_string()),
                        ..applied.borrow().clone()
                    },
                };
                if *applied.borrow() != state {
                    state
                        .error
                        .iter()
                        .for_each(|error| tracing::warn!("{error}; will retry"));
                    applied.send_replace(state);
                }

                // The engine has the sender.
                let _ = tokio::time::timeout(CHECK_INTERVAL, desired.changed()).await;
            }
        })
    }

    /// Starts to write each change of the peers to `dir`. Packets never wait for it.
    pub(super) fn keep_saved(&self, helper: Helper, dir: PathBuf) {
        let mut peers = self.saved.subscribe();
        let error = self.disk_error.clone();
        let describe = move |cause: io::Error| {
            format!("cannot save the peer list in {}: {cause}", dir.display())
        };
        tokio::spawn(async move {
            while peers.changed().await.is_ok() {
                let current = peers.borrow_and_update().clone();
                let failure = helper.call::<()>(Request::SavePeers(current)).await.err();
                if failure.is_some() {
                    peers.mark_changed();
                }
                error.send_replace(failure.map(&describe));
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
        });
    }
}

// === impl Engine ===

impl Engine<'_> {
    /// Sends everything that has changed.
    pub(super) fn publish(&mut self) {
        self.host.servers.update(&self.list);
        if self.is_published() {
            self.outputs.rejection = None;
        }
        let host = &self.host;
        let outputs = &self.outputs;
        let registration = Registration {
            keys: host.keys.iter().map(|key| key.public).collect(),
            key_generation: host.keys.first().map_or(0, |oldest| oldest.key.generation),
            endpoints: host.endpoints.stable(),
            api_port: host.settings.api_port,
            sequence: 0,
        };
        let stored = self
            .list
            .hosts
            .get(&host.settings.node)
            .map(|own| &own.registration);
        let registration = next_registration(registration, &outputs.registration.borrow(), stored);
        send_if_changed(&outputs.registration, registration);

        if let Some(own) = self.list.hosts.get(&host.settings.node) {
            let mtus = self
                .peers
                .values()
                .filter_map(|peer| Some((&peer.host, peer.active.as_ref()?.paths.mtu())));
            let routes = plan_routes(&host.settings.routed_cidrs, &own.addresses, mtus);
            send_if_changed(
                &outputs.desired,
                Desired {
                    addresses: own.addresses.clone(),
                    routes,
                },
            );
        }
        self.save();
        self.publish_status();
        self.publish_report();
    }

    fn save(&self) {
        let endpoints = self
            .peers
            .values()
            .filter_map(|peer| Some((peer.name.clone(), peer.last_endpoint?)));
        let endpoints = endpoints.collect();
        let servers = self.host.servers.last_direct.clone();
        // A list that differs only in its revision is not worth a write.
        let saved = self.outputs.saved.borrow().list.clone();
        let list = if saved.has_content_of(&self.list) {
            saved
        } else {
            self.list.clone()
        };
        send_if_changed(
            &self.outputs.saved,
            SavedPeers {
                list,
                endpoints,
                servers,
            },
        );
    }

    fn publish_status(&self) {
        let servers = &self.host.servers;
        let outputs = &self.outputs;
        let applied = outputs.applied.borrow();
        let is_connected = servers.links().next().is_some();
        let connect_error = if is_connected {
            None
        } else {
            outputs.connect_error.as_ref()
        };
        let status = LocalStatus {
            launch: outputs.status.borrow().launch.clone(),
            addresses: applied.addresses.clone(),
            servers: self
                .list
                .servers
                .iter()
                .map(|server| servers.status(&self.list, server))
                .collect(),
            problem: outputs
                .rejection
                .as_ref()
                .or(applied.error.as_ref())
                .or(connect_error)
                .cloned(),
        };
        send_if_changed(&outputs.status, status);
    }

    fn publish_report(&mut self) {
        let has_symmetric_nat = self.host.endpoints.advertisement().has_symmetric_nat;
        let outputs = &self.outputs;
        let of_kernel = outputs.applied.borrow().error.clone();
        let of_disk = outputs.disk_error.borrow().clone();
        let errors = [
            of_kernel,
            of_disk,
            outputs.key_error.clone(),
            outputs.rejection.clone(),
        ];
        let report = HostReport {
            peers: self
                .peers
                .values()
                .filter_map(|peer| self.peer_report(peer, has_symmetric_nat))
                .collect(),
            servers: self
                .list
                .servers
                .iter()
                .map(|server| self.host.servers.report(server))
                .collect(),
            errors: errors.into_iter().flatten().collect(),
        };
        let mut summary = report.clone();
        summary.peers.iter_mut().for_each(|peer| peer.rtt_us = None);
        if summary != outputs.summary || self.now - outputs.reported_at >= REPORT_INTERVAL {
            (self.outputs.summary, self.outputs.reported_at) = (summary, self.now);
            self.outputs.report.send_replace(report);
        }
    }

    fn peer_report(&self, peer: &Peer, has_symmetric_nat: bool) -> Option<PeerReport> {
        let active = peer.active.as_ref()?;
        let applied = self.outputs.applied.borrow();
        let path = match active.paths.selected() {
            Some(_)
                if peer
                    .host
                    .pod_cidrs
                    .iter()
                    .any(|cidr| applied.plain.contains(cidr)) =>
            {
                PathKind::Plain
            }
            Some(Path::Direct(endpoint)) => PathKind::Direct { endpoint },
            Some(Path::Relay(member)) => {
                let server = self
                    .list
                    .servers
                    .iter()
                    .find(|server| server.member == member);
                PathKind::Relayed {
                    server: server.map(|server| server.name.clone()).unwrap_or_default(),
                }
            }
            None if active.paths.is_connecting(self.now) => PathKind::Connecting,
            None => PathKind::Unreachable,
        };
        Some(PeerReport {
            name: peer.name.clone(),
            path,
            reason: active
                .paths
                .reason(has_symmetric_nat, active.told.has_symmetric_nat, self.now),
            mtu: active.paths.mtu(),
            rtt_us: active
                .paths
                .rtt()
                .map(|rtt| rtt.as_micros().try_into().unwrap_or(u32::MAX)),
        })
    }
}
