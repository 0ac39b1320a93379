//! Format of bootstrap tokens (`ID.SECRET`), and of the Secrets that contain them
//! (<https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/>).

/// `type` of the Secrets that contain bootstrap tokens.
pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// Name prefix of these Secrets. The token id follows.
pub const SECRET_PREFIX: &str = "bootstrap-token-";
/// Group of all users with a bootstrap token, and prefix of their additional groups.
pub const GROUP: &str = "system:bootstrappers";
/// Key in such a Secret. With the value `true`, the first join deletes the token.
pub const SINGLE_USE: &str = "orlop-single-use";

const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;

/// Splits a token into id and secret. Returns `None` if it is not a bootstrap token.
pub fn parse(token: &str) -> Option<(&str, &str)> {
    let (id, secret) = token.split_once('.')?;
    let plain = |part: &str| {
        part.bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    let fits = id.len() == ID_LENGTH && secret.len() == SECRET_LENGTH && plain(id) && plain(secret);
    fits.then_some((id, secret))
}
