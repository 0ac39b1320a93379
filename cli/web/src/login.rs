//! One-time codes, and the login tokens that browsers get for them. Both are only in memory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kubectl::error::{Result, message};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::session::Session;

pub mod https;
pub mod oidc;

/// Time in which a one-time code must be used.
const CODE_TIME: Duration = Duration::from_mins(15);
/// Maximum number of logins, and of codes, of one owner. A further one ends the oldest.
const MAX_PER_OWNER: usize = 16;
/// Maximum number of logins, and of codes, of all users.
const MAX_TOTAL: usize = 1024;

/// Permits that all logins of one owner share.
#[derive(Clone)]
pub struct Quota {
    /// One for each tab.
    pub connections: Arc<Semaphore>,
    /// One for each action or terminal.
    pub with_input: Arc<Semaphore>,
}

/// Access of one browser to a session.
#[derive(Clone)]
pub struct Login {
    pub session: Arc<Session>,
    pub quota: Quota,
    /// Cancelled when the login ends before its time.
    pub ended: CancellationToken,
    /// `None` if the login lasts as long as the process, which has the credentials itself.
    pub expires: Option<Instant>,
}

/// All codes and logins.
pub struct Logins {
    login_time: Option<Duration>,
    codes: Table,
    tokens: Table,
}

/// Logins by the hash of their secret, the oldest first. The time to compare hashes reveals nothing about a secret.
#[derive(Default)]
struct Table(Mutex<Vec<(String, Login)>>);

/// Returns 256 random bits in Base64 for URLs.
fn random_secret() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
}

/// Returns the SHA-256 hash in Base64 for URLs.
fn hash(secret: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(secret))
}

impl Default for Quota {
    fn default() -> Self {
        Self {
            connections: Arc::new(Semaphore::new(32)),
            with_input: Arc::new(Semaphore::new(8)),
        }
    }
}

impl Login {
    pub fn is_valid(&self) -> bool {
        !self.ended.is_cancelled() && self.expires.is_none_or(|time| Instant::now() < time)
    }
}

// === impl Logins ===

impl Logins {
    pub fn new(login_time: Option<Duration>) -> Self {
        Self {
            login_time,
            codes: Table::default(),
            tokens: Table::default(),
        }
    }

    /// Returns a one-time code for a session.
    pub fn add_code(&self, session: Arc<Session>) -> Result<String> {
        self.codes.add(session, Some(CODE_TIME))
    }

    /// Exchanges a one-time code for a login token.
    pub fn redeem(&self, code: &str) -> Result<String> {
        match self.codes.remove(code) {
            Some(login) => self.add(login.session),
            None => message("this link has expired, or has been used already"),
        }
    }

    /// Returns a login token for a session.
    pub fn add(&self, session: Arc<Session>) -> Result<String> {
        self.tokens.add(session, self.login_time)
    }

    /// Returns the login of a token, unless it has ended.
    pub fn get(&self, token: &str) -> Option<Login> {
        let key = hash(token);
        self.tokens
            .valid()
            .iter()
            .find(|(each, _)| *each == key)
            .map(|(_, login)| login.clone())
    }

    /// Ends a login and its streams. Returns whether there was one.
    pub fn end(&self, token: &str) -> bool {
        self.tokens
            .remove(token)
            .inspect(|login| login.ended.cancel())
            .is_some()
    }
}

// === impl Table ===

impl Table {
    fn valid(&self) -> parking_lot::MutexGuard<'_, Vec<(String, Login)>> {
        let mut entries = self.0.lock();
        entries.retain(|(_, login)| login.is_valid());
        entries
    }

    fn add(&self, session: Arc<Session>, time: Option<Duration>) -> Result<String> {
        let mut entries = self.valid();
        let mut own = entries
            .iter()
            .rev()
            .filter(|(_, login)| login.session.owner() == session.owner());
        let quota = own
            .clone()
            .next()
            .map(|(_, login)| login.quota.clone())
            .unwrap_or_default();
        if let Some((_, oldest)) = own.nth(MAX_PER_OWNER - 1) {
            oldest.ended.cancel();
        } else if entries.len() >= MAX_TOTAL {
            return message("too many users are logged in; try again later");
        }
        let secret = random_secret();
        let expires = time.map(|time| Instant::now() + time);
        entries.push((
            hash(&secret),
            Login {
                session,
                quota,
                ended: CancellationToken::new(),
                expires,
            },
        ));
        Ok(secret)
    }

    fn remove(&self, secret: &str) -> Option<Login> {
        let key = hash(secret);
        let mut entries = self.valid();
        let position = entries.iter().position(|(each, _)| *each == key)?;
        Some(entries.remove(position).1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(user: &str) -> Arc<Session> {
        let client = client::Client::in_process(axum::Router::new(), |_| {});
        Arc::new(Session::new(client, user.to_owned()))
    }

    #[test]
    fn a_code_works_once_and_is_no_token() -> Result<()> {
        let logins = Logins::new(None);
        let code = logins.add_code(session("ada"))?;
        assert!(logins.get(&code).is_none());
        let token = logins.redeem(&code)?;
        assert!(logins.redeem(&code).is_err() && logins.redeem(&token).is_err());
        let login = logins.get(&token).expect("a login");
        assert!(logins.end(&token) && !login.is_valid() && logins.get(&token).is_none());
        Ok(())
    }

    #[test]
    fn a_login_expires() -> Result<()> {
        let logins = Logins::new(Some(Duration::ZERO));
        assert!(logins.get(&logins.add(session("ada"))?).is_none());
        Ok(())
    }

    #[test]
    fn accounts_of_one_namespace_displace_only_each_other() -> Result<()> {
        let logins = Logins::new(None);
        let ada = logins.add(session("ada"))?;
        let first = logins.add(session("system:serviceaccount:shop:a"))?;
        for number in 0..MAX_TOTAL {
            logins.add(session(&format!("system:serviceaccount:shop:{number}")))?;
        }
        assert!(logins.get(&ada).is_some() && logins.get(&first).is_none());
        logins.add(session("bob")).map(drop)
    }
}
