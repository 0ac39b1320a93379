//! Users and password hashes in the format of `htpasswd`.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use sha_crypt::{PasswordHashRef, PasswordVerifier, ShaCrypt};
use sha1::Sha1;
use subtle::ConstantTimeEq;

/// Maximum cost of bcrypt, with which a hash takes about a second. Each step doubles that.
const MAX_BCRYPT_COST: u32 = 14;
/// Maximum number of rounds of SHA-crypt, which takes about as long.
const MAX_ROUNDS: u32 = 1_000_000;
/// Maximum length of a password, in bytes, as in `htpasswd`. The time of some hashes grows with it.
const MAX_PASSWORD_BYTES: usize = 256;
const SHA1_BYTES: usize = 20;
/// Length of the salt and digest of a bcrypt hash, in characters.
const BCRYPT_TAIL_LENGTH: usize = 53;
const MD5_MAX_SALT_LENGTH: usize = 8;
const MD5_DIGEST_LENGTH: usize = 22;
const MD5_ROUNDS: u32 = 1000;
/// Digits of the variant of base 64 in `crypt(3)`.
const CRYPT_DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// Password hash in a supported format, with a bounded cost.
#[derive(Clone, derive_more::Debug)]
// Omits the hash.
#[debug("PasswordHash {{ .. }}")]
pub struct PasswordHash {
    scheme: Scheme,
    text: Arc<str>,
}

#[derive(Clone, Copy)]
enum Scheme {
    Bcrypt,
    /// `$apr1$` and `$1$`.
    Md5Crypt,
    /// `$5$` and `$6$`.
    ShaCrypt,
    /// `{SHA}` and `{SSHA}`.
    Sha1,
    Plain,
}

/// Returns the hash of each user, or `None` if it is unusable. Of several lines for a user, the
/// first counts.
pub(crate) fn parse(text: &str) -> BTreeMap<&str, Option<PasswordHash>> {
    let mut users = BTreeMap::new();
    for line in text.lines().map(str::trim) {
        if line.starts_with('#') {
            continue;
        }

        // A third field is a comment.
        let mut fields = line.split(':');
        if let (Some(user), Some(hash)) = (fields.next(), fields.next()) {
            users.entry(user).or_insert_with(|| PasswordHash::new(hash));
        }
    }
    users
}

/// Formats the `htpasswd` line for a user. Returns `None` if the name would not be read back
/// unchanged, for example because it contains a colon.
pub fn line(user: &str, password: &str) -> Option<String> {
    let line = format!("{user}:{{SHA}}{}", STANDARD.encode(Sha1::digest(password)));
    let round_trips = parse(&line).into_keys().eq([user]);
    if round_trips { Some(line) } else { None }
}

// === impl PasswordHash ===

impl PasswordHash {
    /// Recognizes the scheme of a hash. Returns `None` if it is unsupported or too expensive.
    fn new(text: &str) -> Option<PasswordHash> {
        let is_at_most =
            |digits: &str, limit: u32| digits.parse().is_ok_and(|number: u32| number <= limit);
        let scheme = match text.split('$').collect::<Vec<_>>()[..] {
            ["", "2a" | "2b" | "2y", cost, rest]
                if is_at_most(cost, MAX_BCRYPT_COST) && rest.len() == BCRYPT_TAIL_LENGTH =>
            {
                Scheme::Bcrypt
            }
            ["", "apr1" | "1", salt, digest]
                if salt.len() <= MD5_MAX_SALT_LENGTH && digest.len() == MD5_DIGEST_LENGTH =>
            {
                Scheme::Md5Crypt
            }
            ["", "5" | "6", salt, _] if !salt.starts_with("rounds=") => Scheme::ShaCrypt,
            ["", "5" | "6", rounds, _, _]
                if is_at_most(rounds.strip_prefix("rounds=")?, MAX_ROUNDS) =>
            {
                Scheme::ShaCrypt
            }
            _ if sha1_parts(text).is_some() => Scheme::Sha1,
            _ if text.starts_with("{PLAIN}") => Scheme::Plain,
            _ => return None,
        };
        Some(PasswordHash {
            scheme,
            text: text.into(),
        })
    }

    /// Returns the hash as it is in the file.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether a password has this hash. It can take a second of processor time.
    pub fn verify(&self, password: &[u8]) -> bool {
        let text = self.as_str();
        if password.len() > MAX_PASSWORD_BYTES {
            return false;
        }

        match self.scheme {
            Scheme::Bcrypt => bcrypt::verify(password, text).unwrap_or(false),
            Scheme::Md5Crypt => match text.split('$').collect::<Vec<_>>()[..] {
                [_, id, salt, digest] => {
                    constant_time_eq(&md5_crypt(password, id, salt.as_bytes()), digest.as_bytes())
                }
                _ => false,
            },
            Scheme::ShaCrypt => PasswordHashRef::new(text)
                .is_ok_and(|hash| ShaCrypt::default().verify_password(password, hash).is_ok()),
            Scheme::Sha1 => sha1_parts(text).is_some_and(|(digest, salt)| {
                let hasher = Sha1::new().chain_update(password).chain_update(salt);
                constant_time_eq(&hasher.finalize(), &digest)
            }),
            Scheme::Plain => text
                .strip_prefix("{PLAIN}")
                .is_some_and(|expected| constant_time_eq(expected.as_bytes(), password)),
        }
    }
}

/// Compares in constant time, so that the duration does not reveal how many bytes match.
fn constant_time_eq(first: &[u8], second: &[u8]) -> bool {
    first.ct_eq(second).into()
}

/// Returns the digest and the salt of `{SHA}` or `{SSHA}`.
fn sha1_parts(text: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let encoded = text
        .strip_prefix("{SHA}")
        .or_else(|| text.strip_prefix("{SSHA}"))?;
    // Error ignored: an invalid hash matches no password.
    let bytes = STANDARD.decode(encoded).ok()?;
    let (digest, salt) = bytes.split_at_checked(SHA1_BYTES)?;
    Some((digest.to_vec(), salt.to_vec()))
}

/// Returns the encoded digest of the MD5-based `crypt(3)` of FreeBSD. Apache's variant differs only
/// in `id`.
fn md5_crypt(password: &[u8], id: &str, salt: &[u8]) -> Vec<u8> {
    // Build the input of the first digest. The format prescribes each of these steps.
    let alternate = Md5::digest([password, salt, password].concat());
    let mut input = [password, format!("${id}$").as_bytes(), salt].concat();
    input.extend(alternate.iter().cycle().take(password.len()));
    if let Some(&first) = password.first() {
        for bit in 0..=password.len().ilog2() {
            let is_set = (password.len() >> bit) & 1 == 1;
            input.push(if is_set { 0 } else { first });
        }
    }

    // Hash repeatedly to make guessing slower.
    let mut digest = Md5::digest(input);
    for round in 0..MD5_ROUNDS {
        let (first, last) = if round.is_multiple_of(2) {
            (&digest[..], password)
        } else {
            (password, &digest[..])
        };
        let mut hasher = Md5::new().chain_update(first);
        if !round.is_multiple_of(3) {
            hasher.update(salt);
        }
        if !round.is_multiple_of(7) {
            hasher.update(password);
        }
        digest = hasher.chain_update(last).finalize();
    }

    // Encode the bytes in the format's shuffled order, six bits per digit, the lowest bits first.
    let groups: [&[usize]; 6] = [
        &[0, 6, 12],
        &[1, 7, 13],
        &[2, 8, 14],
        &[3, 9, 15],
        &[4, 10, 5],
        &[11],
    ];
    let mut encoded = Vec::new();
    for group in groups {
        let value = group
            .iter()
            .fold(0, |value, &index| (value << 8) | usize::from(digest[index]));
        encoded.extend((0..=group.len()).map(|digit| CRYPT_DIGITS[(value >> (6 * digit)) & 63]));
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes are from OpenSSL and libxcrypt.
    #[test]
    fn verifies_the_hashes_of_other_tools() {
        for (hash, password) in [
            (
                "$apr1$r31.....$vinMeFUHX4JqQX7UdazCn.",
                "a password of more than 16 bytes",
            ),
            ("$1$abc$iCQ2D3nhptRYi27fDYv2s1", "secret"),
            (
                "$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW",
                "secret",
            ),
            (
                "$5$abcdefgh$gruCpC7VkOTspMQTTSAR8mtlO9Upms.fwqE5y16JVM.",
                "secret",
            ),
            (
                "$6$rounds=1000$abcdefgh$nhYjN017qxiYztzyUpZtPnUQcnLy62KsunSLHNeLahp2EHPlAKmFFlrjEwSXGo2kgY5hR2.peKEg2VGUqIJJu1",
                "secret",
            ),
            ("{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=", "secret"),
            ("{SSHA}gVK8WC9YyFT1gMsQHTGCgT3sSv5zYWx0", "secret"),
            ("{PLAIN}secret", "secret"),
        ] {
            let parsed = PasswordHash::new(hash).expect(hash);
            assert!(parsed.verify(password.as_bytes()), "{hash}");
            assert!(
                !parsed.verify(b"secreT") && !parsed.verify(b"") && !parsed.verify(hash.as_bytes()),
                "{hash}"
            );
        }
    }

    #[test]
    fn line_keeps_the_whole_password() {
        let text = line("ann", "a:b ").unwrap();
        let hash = parse(&text).remove("ann").flatten().unwrap();
        assert!(hash.verify(b"a:b ") && !hash.verify(b"a"));
        assert_eq!(
            ["a:b", "a\nb", "#a"].map(|user| line(user, "c")),
            [None, None, None]
        );
    }

    #[test]
    fn unknown_and_expensive_hashes_are_unusable() {
        let text = format!(
            "# a:b\r\nok:{{PLAIN}}a:comment\r\nok:other\nempty:\ndes:rqXexS6ZhobKA\nslow:$2y$31${}\n\
             rounds:$6$rounds=999999999$a$b\nshort:{{SHA}}YQ==",
            "a".repeat(53)
        );
        let users = parse(&text);
        let usable: Vec<_> = users
            .iter()
            .filter_map(|(user, hash)| Some((*user, hash.as_ref()?.as_str())))
            .collect();
        assert_eq!((usable, users.len()), (vec![("ok", "{PLAIN}a")], 6));
    }
}
