//! OpenID Connect flags, with the names of kube-apiserver.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use apiserver::oidc::OidcIssuer;
use apiserver::oidc::config::{OidcOptions, issuers};
use clap::Args;
use serde::{Deserialize, Serialize};

/// Flags for authentication with ID tokens of an OpenID Connect issuer.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
#[command(next_help_heading = "OpenID Connect")]
pub struct OidcArgs {
    /// HTTPS URL of the OpenID Connect issuer
    #[arg(long, value_name = "URL", requires = "oidc_client_id")]
    oidc_issuer_url: Option<String>,
    /// Client ID that tokens must be issued for
    #[arg(long, value_name = "ID", requires = "oidc_issuer_url")]
    oidc_client_id: Option<String>,
    /// Claim with the user name. Default: sub
    #[arg(long, value_name = "CLAIM", requires = "oidc_issuer_url")]
    oidc_username_claim: Option<String>,
    /// Prefix for user names; - disables it. Default: issuer URL and #, or no prefix for the claim email
    #[arg(long, value_name = "PREFIX", requires = "oidc_issuer_url")]
    oidc_username_prefix: Option<String>,
    /// Claim with the user's groups
    #[arg(long, value_name = "CLAIM", requires = "oidc_issuer_url")]
    oidc_groups_claim: Option<String>,
    /// Prefix for group names
    #[arg(long, value_name = "PREFIX", requires = "oidc_issuer_url")]
    oidc_groups_prefix: Option<String>,
    /// Required claim as KEY=VALUE; can be repeated
    #[arg(
        long,
        value_name = "KEY=VALUE",
        value_delimiter = ',',
        requires = "oidc_issuer_url"
    )]
    oidc_required_claim: Vec<String>,
    /// Accepted signing algorithms. Default: RS256
    #[arg(
        long,
        value_name = "ALG",
        value_delimiter = ',',
        requires = "oidc_issuer_url"
    )]
    oidc_signing_algs: Vec<String>,
    /// CA bundle of the issuer. Default: the host's root CAs
    #[arg(long, value_name = "FILE", requires = "oidc_issuer_url")]
    oidc_ca_file: Option<PathBuf>,
    /// AuthenticationConfiguration file; replaces the --oidc flags
    #[arg(long, value_name = "FILE", conflicts_with = "oidc_issuer_url")]
    authentication_config: Option<PathBuf>,
}

// === impl OidcArgs ===

impl OidcArgs {
    /// Returns the issuers that the flags configure.
    ///
    /// # Errors
    /// When a file cannot be read, or a value is invalid.
    pub fn issuers(&self) -> Result<Vec<OidcIssuer>> {
        let read = |path: &Path| {
            std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))
        };
        if let Some(path) = &self.authentication_config {
            return issuers(&read(path)?).with_context(|| format!("in {}", path.display()));
        }
        let Some(url) = &self.oidc_issuer_url else {
            return Ok(Vec::new());
        };
        let flags = OidcOptions {
            issuer_url: url.clone(),
            client_id: self.oidc_client_id.clone().unwrap_or_default(),
            username_claim: self.oidc_username_claim.clone(),
            username_prefix: self.oidc_username_prefix.clone(),
            groups_claim: self.oidc_groups_claim.clone(),
            groups_prefix: self.oidc_groups_prefix.clone(),
            required_claims: self.oidc_required_claim.clone(),
            signing_algorithms: self.oidc_signing_algs.clone(),
            authority: self.oidc_ca_file.as_deref().map(read).transpose()?,
        };
        Ok(vec![flags.issuer()?])
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        oidc: OidcArgs,
    }

    #[test]
    fn arguments_of_a_separate_server_give_the_same_issuers() {
        let given = [
            "x",
            "--oidc-issuer-url=https://login.example.com",
            "--oidc-client-id=cluster",
            "--oidc-username-prefix=-",
            "--oidc-required-claim=a=b,c=d",
        ];
        let oidc = Command::parse_from(given).oidc;
        let parsed: OidcArgs =
            serde_json::from_value(serde_json::to_value(&oidc).unwrap()).unwrap();
        let issuers = oidc.issuers().expect("issuers");
        assert_eq!(issuers[0].username.prefix, "");
        assert_eq!(issuers[0].required["c"], "d");
        assert_eq!(parsed.issuers().expect("issuers"), issuers);
    }

    fn issuers_of(flags: &[&str]) -> Vec<OidcIssuer> {
        Command::parse_from([&["x"], flags].concat())
            .oidc
            .issuers()
            .expect("issuers")
    }

    #[test]
    fn flags_set_claims_algorithms_and_ca() {
        let file = tempfile::NamedTempFile::new().expect("file");
        std::fs::write(file.path(), "certificates").expect("write");
        let issuers = issuers_of(&[
            "--oidc-issuer-url=https://login.example.com",
            "--oidc-client-id=cluster",
            "--oidc-username-claim=email",
            "--oidc-groups-claim=teams",
            "--oidc-groups-prefix=team:",
            "--oidc-signing-algs=ES256,PS256",
            "--oidc-ca-file",
            file.path().to_str().expect("path"),
        ]);
        let groups = issuers[0].groups.as_ref().expect("groups");
        assert_eq!(issuers[0].username.claim, "email");
        assert_eq!(
            (groups.claim.as_str(), groups.prefix.as_str()),
            ("teams", "team:")
        );
        assert_eq!(format!("{:?}", issuers[0].algorithms), "[ES256, PS256]");
        assert_eq!(issuers[0].authority.as_deref(), Some("certificates"));
    }

    #[test]
    fn issuers_are_read_from_the_configuration_file() {
        let text = r#"
apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
jwt:
  - issuer: {url: "https://login.example.com", audiences: [cluster]}
    claimMappings: {username: {claim: sub, prefix: "login:"}}
"#;
        let file = tempfile::NamedTempFile::new().expect("file");
        std::fs::write(file.path(), text).expect("write");
        let issuers = issuers_of(&[
            "--authentication-config",
            file.path().to_str().expect("path"),
        ]);
        assert_eq!(issuers[0].url, "https://login.example.com");
        assert_eq!(issuers[0].username.prefix, "login:");
    }
}
