//! WireGuard sessions with one peer: one for each pair of keys, so that either side can rotate its
//! key without a gap.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use gotatun::noise::Tunn;
use gotatun::noise::index_table::IndexTable;
use gotatun::noise::rate_limiter::RateLimiter;
use gotatun::packet::{Packet, WgKind};
use gotatun::x25519;
use overlay::peers::PublicKey;

use crate::state::Key;

/// Number of handshakes per second from one address above which the sender must prove that address
/// with a cookie.
const HANDSHAKES_PER_SECOND: u64 = 50;
/// Interval between handshakes for the newest keys, while earlier ones are in use.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(1);

/// Public keys of a session: this host's key, and the peer's key.
pub(crate) type KeyPair = (PublicKey, PublicKey);

/// Key of this host, ready for use.
pub(crate) struct OwnKey {
    pub(crate) key: Key,
    pub(crate) public: PublicKey,
    pub(crate) rate_limiter: Arc<RateLimiter>,
}

/// Sessions with one peer, those with newer keys last.
#[derive(Default)]
pub(crate) struct Sessions {
    all: Vec<Session>,
    /// Keys of the session that packets are sent with.
    current: Option<KeyPair>,
    upgraded_at: Duration,
}

struct Session {
    keys: KeyPair,
    tunn: Tunn,
    /// Whether the peer has used it since it was last silent.
    is_confirmed: bool,
}

// === impl OwnKey ===

impl OwnKey {
    pub(crate) fn new(key: Key) -> OwnKey {
        let public = key.public();
        let rate_limiter = Arc::new(RateLimiter::new(&public.0.into(), HANDSHAKES_PER_SECOND));
        OwnKey {
            key,
            public,
            rate_limiter,
        }
    }
}

// === impl Sessions ===

impl Sessions {
    /// Adds the sessions of new keys, and drops the sessions of removed keys. Both lists have the
    /// oldest key first.
    pub(crate) fn set_keys(&mut self, own: &[OwnKey], peer: &[PublicKey], indexes: &IndexTable) {
        let mut previous = std::mem::take(&mut self.all);
        for (own, peer) in own
            .iter()
            .flat_map(|own| peer.iter().map(move |peer| (own, *peer)))
        {
            let keys = (own.public, peer);
            let kept = previous
                .iter()
                .position(|session| session.keys == keys)
                .map(|index| previous.remove(index));
            self.all.push(kept.unwrap_or_else(|| {
                let public = x25519::PublicKey::from(peer.0);
                let limiter = own.rate_limiter.clone();
                let tunn = Tunn::new(
                    own.key.secret(),
                    public,
                    None,
                    None,
                    indexes.clone(),
                    limiter,
                );
                Session {
                    keys,
                    tunn,
                    is_confirmed: false,
                }
            }));
        }
        self.current = self
            .current
            .filter(|current| self.all.iter().any(|session| session.keys == *current));
        self.select();
    }

    fn select(&mut self) {
        self.current = self
            .all
            .iter()
            .rfind(|session| session.is_confirmed)
            .map(|session| session.keys)
            .or(self.current);
    }

    pub(crate) fn current(&self) -> Option<KeyPair> {
        self.current
    }

    pub(crate) fn get(&mut self, keys: KeyPair) -> Option<&mut Tunn> {
        self.all
            .iter_mut()
            .find(|session| session.keys == keys)
            .map(|session| &mut session.tunn)
    }

    /// Records that the peer has used a session. Returns whether that is new.
    pub(crate) fn confirm(&mut self, keys: KeyPair) -> bool {
        let Some(session) = self
            .all
            .iter_mut()
            .find(|session| session.keys == keys && !session.is_confirmed)
        else {
            return false;
        };
        session.is_confirmed = true;
        self.select();
        true
    }

    /// Encrypts a payload with the session of `keys`. `None` if there is no such session.
    pub(crate) fn encrypt(&mut self, keys: Option<KeyPair>, payload: BytesMut) -> Option<Packet> {
        let encrypted = self
            .get(keys?)?
            .encapsulate_with_session(Packet::from_bytes(payload));
        encrypted.map(Packet::into_bytes).ok()
    }

    /// Returns a handshake initiation for each pair of keys: a peer that was restarted may know
    /// only the older ones.
    pub(crate) fn initiate(&mut self) -> Vec<(KeyPair, WgKind)> {
        let initiate = |session: &mut Session| {
            session.is_confirmed = false;
            Some((
                session.keys,
                session.tunn.format_handshake_initiation(true)?.into(),
            ))
        };
        self.all.iter_mut().filter_map(initiate).collect()
    }

    /// Returns the keep-alives and handshakes that are due.
    pub(crate) fn poll_timers(&mut self, now: Duration) -> Vec<(KeyPair, WgKind)> {
        // An error means that a session has expired. The path selection then asks for a handshake.
        let due = self
            .all
            .iter_mut()
            .filter_map(|session| Some((session.keys, session.tunn.update_timers().ok()??)));
        let mut due: Vec<_> = due.collect();
        if let (Some(current), Some(newest)) = (self.current, self.all.last_mut())
            && newest.keys != current
            && now - self.upgraded_at >= UPGRADE_INTERVAL
        {
            self.upgraded_at = now;
            due.extend(
                newest
                    .tunn
                    .format_handshake_initiation(true)
                    .map(|initiation| (newest.keys, initiation.into())),
            );
        }
        due
    }
}
