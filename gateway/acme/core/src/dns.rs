//! Settings of an issuer for DNS-01 challenges (RFC 8555, section 8.4), and the records that answer
//! them.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

/// Port of DNS servers.
pub const PORT: u16 = 53;
const CLOUDFLARE_URL: &str = "https://api.cloudflare.com/client/v4";
/// Default of `dns-propagation-seconds`.
const DEFAULT_PROPAGATION_SECONDS: u64 = 120;
/// Maximum of `dns-propagation-seconds`.
const MAX_PROPAGATION_SECONDS: u64 = 1800;

/// DNS settings of an issuer.
#[derive(Clone, PartialEq, Eq, Serialize)]
pub struct DnsSettings {
    /// Service that changes the zone.
    pub provider: Provider,
    /// Name under which all TXT records are created. The `_acme-challenge` names must be CNAMEs
    /// that point to it.
    pub alias: Option<String>,
    /// Resolvers that find the name servers of a zone. If the list is empty, the host's resolvers
    /// are used.
    pub resolvers: Vec<SocketAddr>,
    /// Maximum time to wait until all name servers have a record.
    pub propagation: Duration,
}

/// Service that changes a zone.
#[derive(Clone, PartialEq, Eq, Serialize)]
pub enum Provider {
    /// Name server that accepts dynamic updates (RFC 2136).
    Rfc2136 {
        /// Host and port.
        server: String,
        /// Key that signs the messages.
        key: TsigKey,
    },
    /// API of Cloudflare.
    Cloudflare {
        /// URL, without a slash at the end.
        url: String,
        /// API token.
        token: String,
    },
    /// Server with the paths `present` and `cleanup`, as for the provider `httpreq` of lego.
    Webhook {
        /// URL, without a slash at the end.
        url: String,
        /// Bearer token.
        token: Option<String>,
    },
}

/// Shared secret for DNS messages (RFC 8945).
#[derive(Clone, PartialEq, Eq, Serialize)]
pub struct TsigKey {
    /// Name.
    pub name: String,
    /// Algorithm.
    pub algorithm: TsigAlgorithm,
    /// Secret.
    pub secret: Vec<u8>,
}

/// Algorithm of a [`TsigKey`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum TsigAlgorithm {
    /// `hmac-sha256`.
    Sha256,
    /// `hmac-sha384`.
    Sha384,
    /// `hmac-sha512`.
    Sha512,
}

/// TXT record that answers a challenge. `example.com` and `*.example.com` need two records with the
/// same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TxtRecord {
    /// Name, without a dot at the end.
    pub name: String,
    /// Text.
    pub value: String,
}

/// Key of an issuer's Secret that is missing or invalid. The message contains nothing of its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("needs {key} with {expected}")]
pub struct SettingError {
    key: &'static str,
    expected: &'static str,
}

/// Reads the keys of an issuer's Secret.
struct Reader<'a>(&'a dyn Fn(&str) -> Option<String>);

fn parse_dns_name(text: &str) -> Option<String> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    // Unlike Kubernetes names, DNS names may contain underscores.
    if api::names::is_dns1123_subdomain(&name.replace('_', "a")) {
        Some(name)
    } else {
        None
    }
}

/// Parses an IP address with an optional port.
fn parse_socket_address(text: &str) -> Option<SocketAddr> {
    if let Ok(address) = text.parse() {
        return Some(address);
    }
    let ip: IpAddr = text.parse().ok()?;
    Some(SocketAddr::new(ip, PORT))
}

fn parse_socket_addresses(list: &str) -> Option<Vec<SocketAddr>> {
    list.split(',')
        .map(|item| parse_socket_address(item.trim()))
        .collect()
}

fn parse_propagation_seconds(text: &str) -> Option<u64> {
    text.parse()
        .ok()
        .filter(|seconds| *seconds <= MAX_PROPAGATION_SECONDS)
}

fn parse_host_and_port(text: &str) -> Option<String> {
    match (parse_socket_address(text), text.split_once(':')) {
        (Some(address), _) => Some(address.to_string()),
        (None, Some((host, port))) => Some(format!(
            "{}:{}",
            parse_dns_name(host)?,
            port.parse::<u16>().ok()?
        )),
        (None, None) => Some(format!("{}:{PORT}", parse_dns_name(text)?)),
    }
}

fn url(text: &str) -> Option<String> {
    if !text.starts_with("https://") && !text.starts_with("http://") {
        return None;
    }
    Some(text.trim_end_matches('/').to_owned())
}

fn token(text: &str) -> Option<String> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return None;
    }
    Some(text.to_owned())
}

/// Parses a name such as `hmac-sha256`, or cert-manager's spelling `HMACSHA256`.
fn parse_tsig_algorithm(text: &str) -> Option<TsigAlgorithm> {
    match text.to_ascii_lowercase().replace(['-', '.'], "").as_str() {
        "hmacsha256" => Some(TsigAlgorithm::Sha256),
        "hmacsha384" => Some(TsigAlgorithm::Sha384),
        "hmacsha512" => Some(TsigAlgorithm::Sha512),
        _ => None,
    }
}

fn parse_tsig_secret(text: &str) -> Option<Vec<u8>> {
    // Error ignored: it could quote the secret, and the caller reports the invalid setting.
    let secret = STANDARD.decode(text).ok()?;
    if secret.is_empty() {
        None
    } else {
        Some(secret)
    }
}

// === impl DnsSettings ===

impl DnsSettings {
    /// Reads the settings; `None` if they name no provider. `lookup` returns the value of a key.
    pub(crate) fn new(
        lookup: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, SettingError> {
        let reader = Reader(lookup);
        let provider = match lookup("dns-provider").as_deref() {
            None => return Ok(None),
            Some("rfc2136") => Provider::Rfc2136 {
                server: reader.required(
                    "dns-server",
                    "a host, or a host and a port",
                    parse_host_and_port,
                )?,
                key: reader.tsig_key()?,
            },
            Some("cloudflare") => Provider::Cloudflare {
                url: reader
                    .optional("dns-url", "a URL", url)?
                    .unwrap_or_else(|| CLOUDFLARE_URL.to_owned()),
                token: reader.required("dns-token", "an API token", token)?,
            },
            Some("webhook") => Provider::Webhook {
                url: reader.required("dns-url", "a URL", url)?,
                token: reader.optional("dns-token", "a bearer token", token)?,
            },
            Some(_) => {
                return Err(SettingError {
                    key: "dns-provider",
                    expected: "rfc2136, cloudflare or webhook",
                });
            }
        };

        let seconds = reader.optional(
            "dns-propagation-seconds",
            "a number up to 1800",
            parse_propagation_seconds,
        )?;
        let alias = reader.optional("dns-alias", "a DNS name", parse_dns_name)?;
        let resolvers = reader.optional(
            "dns-resolvers",
            "IP addresses, separated by commas",
            parse_socket_addresses,
        )?;

        Ok(Some(Self {
            provider,
            alias,
            resolvers: resolvers.unwrap_or_default(),
            propagation: Duration::from_secs(seconds.unwrap_or(DEFAULT_PROPAGATION_SECONDS)),
        }))
    }

    /// Returns the record that answers the challenge for a hostname or wildcard.
    pub fn record(&self, hostname: &str, value: String) -> TxtRecord {
        let name = match &self.alias {
            Some(alias) => alias.clone(),
            None => format!("_acme-challenge.{}", hostname.trim_start_matches("*.")),
        };
        TxtRecord { name, value }
    }
}

// === impl TxtRecord ===

impl TxtRecord {
    /// Returns the zones that could contain the record: its name and each parent domain, the
    /// longest first.
    pub fn zones(&self) -> Vec<&str> {
        let parents = self
            .name
            .match_indices('.')
            .map(|(dot, _)| &self.name[dot + 1..]);
        std::iter::once(&*self.name).chain(parents).collect()
    }
}

// === impl Reader ===

impl Reader<'_> {
    /// Parses the value of `key`, if it is set. `expected` describes a valid value in the error.
    fn optional<T>(
        &self,
        key: &'static str,
        expected: &'static str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, SettingError> {
        let Reader(lookup) = self;
        let Some(text) = lookup(key) else {
            return Ok(None);
        };
        let value = parse(&text).ok_or(SettingError { key, expected })?;
        Ok(Some(value))
    }

    fn required<T>(
        &self,
        key: &'static str,
        expected: &'static str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<T, SettingError> {
        self.optional(key, expected, parse)?
            .ok_or(SettingError { key, expected })
    }

    fn tsig_key(&self) -> Result<TsigKey, SettingError> {
        let algorithm = self.optional(
            "tsig-algorithm",
            "hmac-sha256, hmac-sha384 or hmac-sha512",
            parse_tsig_algorithm,
        )?;
        Ok(TsigKey {
            name: self.required("tsig-key-name", "the name of the key", parse_dns_name)?,
            algorithm: algorithm.unwrap_or(TsigAlgorithm::Sha256),
            secret: self.required(
                "tsig-secret",
                "the secret of the key in base64",
                parse_tsig_secret,
            )?,
        })
    }
}
