//! Configuration of OIDC issuers: the `--oidc-*` flags of kube-apiserver, or an
//! `AuthenticationConfiguration`.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::jwks::JwsAlgorithm;
use super::{ClaimMapping, OidcIssuer};

/// The `--oidc-*` flags of kube-apiserver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OidcOptions {
    /// `--oidc-issuer-url`.
    pub issuer_url: String,
    /// `--oidc-client-id`.
    pub client_id: String,
    /// `--oidc-username-claim`. Default: `sub`.
    pub username_claim: Option<String>,
    /// `--oidc-username-prefix`; `-` disables the prefix. Default: the issuer's URL and `#`, or no
    /// prefix for the claim `email`.
    pub username_prefix: Option<String>,
    /// `--oidc-groups-claim`.
    pub groups_claim: Option<String>,
    /// `--oidc-groups-prefix`.
    pub groups_prefix: Option<String>,
    /// `--oidc-required-claim`, each `KEY=VALUE`.
    pub required_claims: Vec<String>,
    /// `--oidc-signing-algs`. Default: `RS256`.
    pub signing_algorithms: Vec<String>,
    /// Content of `--oidc-ca-file`.
    pub authority: Option<String>,
}

/// Error in the configuration of OIDC issuers.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum OidcConfigError {
    /// The document is not a valid `AuthenticationConfiguration`.
    #[error("cannot read the AuthenticationConfiguration: {0}")]
    Unreadable(String),
    /// A field or flag has an invalid value.
    #[error("{field}: {why}")]
    Invalid {
        /// Name of the field or flag.
        field: String,
        /// Reason why the value is invalid.
        why: String,
    },
}

fn invalid(field: impl Into<String>, why: impl Into<String>) -> OidcConfigError {
    OidcConfigError::Invalid {
        field: field.into(),
        why: why.into(),
    }
}

// === impl OidcOptions ===

impl OidcOptions {
    /// Returns the issuer that the flags describe.
    ///
    /// # Errors
    /// A flag has an invalid value.
    pub fn issuer(self) -> Result<OidcIssuer, OidcConfigError> {
        check_url("--oidc-issuer-url", &self.issuer_url)?;
        if self.client_id.is_empty() {
            return Err(invalid(
                "--oidc-client-id",
                "must be set with --oidc-issuer-url",
            ));
        }

        let claim = self.username_claim.unwrap_or_else(|| "sub".to_owned());
        let prefix = match self
            .username_prefix
            .as_deref()
            .filter(|prefix| !prefix.is_empty())
        {
            Some("-") => String::new(),
            Some(prefix) => prefix.to_owned(),
            None if claim == "email" => String::new(),
            None => format!("{}#", self.issuer_url),
        };

        let mut required = BTreeMap::new();
        for pair in &self.required_claims {
            let (name, value) = pair.split_once('=').ok_or_else(|| {
                invalid(
                    "--oidc-required-claim",
                    format!("{pair:?} is not KEY=VALUE"),
                )
            })?;
            required.insert(name.to_owned(), value.to_owned());
        }

        let mut algorithms = Vec::new();
        for name in &self.signing_algorithms {
            let known = JwsAlgorithm::parse(name);
            algorithms.push(known.ok_or_else(|| {
                invalid("--oidc-signing-algs", format!("{name:?} is not supported"))
            })?);
        }
        if algorithms.is_empty() {
            algorithms.push(JwsAlgorithm::RS256);
        }

        let groups_prefix = self.groups_prefix.unwrap_or_default();
        Ok(OidcIssuer {
            url: self.issuer_url,
            discovery_url: None,
            audiences: vec![self.client_id],
            username: ClaimMapping { claim, prefix },
            groups: self.groups_claim.map(|claim| ClaimMapping {
                claim,
                prefix: groups_prefix,
            }),
            uid: None,
            required,
            algorithms,
            authority: self.authority,
        })
    }
}

fn check_url(field: &str, url: &str) -> Result<(), OidcConfigError> {
    match url.strip_prefix("https://") {
        Some(rest) if !rest.is_empty() && !rest.contains(['?', '#', '@']) => Ok(()),
        _ => Err(invalid(field, format!("{url:?} is not an https URL"))),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AuthenticationConfiguration {
    api_version: String,
    kind: String,
    #[serde(default)]
    jwt: Vec<JwtAuthenticator>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct JwtAuthenticator {
    issuer: IssuerConfig,
    claim_mappings: ClaimMappings,
    #[serde(default)]
    claim_validation_rules: Vec<ClaimValidationRule>,
    #[serde(default)]
    user_validation_rules: Vec<serde_json::Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct IssuerConfig {
    url: String,
    #[serde(rename = "discoveryURL")]
    discovery_url: Option<String>,
    certificate_authority: Option<String>,
    audiences: Vec<String>,
    audience_match_policy: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ClaimMappings {
    username: PrefixedClaim,
    groups: Option<PrefixedClaim>,
    uid: Option<PrefixedClaim>,
    #[serde(default)]
    extra: Vec<serde_json::Value>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PrefixedClaim {
    claim: Option<String>,
    prefix: Option<String>,
    expression: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ClaimValidationRule {
    claim: Option<String>,
    required_value: Option<String>,
    expression: Option<String>,
    #[allow(dead_code)] // Only used with `expression`.
    message: Option<String>,
}

const NO_EXPRESSIONS: &str = "CEL expressions are not supported; use `claim`";

/// Parses the issuers of an `AuthenticationConfiguration`, which is YAML or JSON.
///
/// # Errors
/// The document is invalid, or uses unsupported features.
pub fn issuers(text: &str) -> Result<Vec<OidcIssuer>, OidcConfigError> {
    let document: AuthenticationConfiguration = serde_saphyr::from_str(text)
        .map_err(|error| OidcConfigError::Unreadable(error.to_string()))?;
    let versions = [
        "apiserver.config.k8s.io/v1",
        "apiserver.config.k8s.io/v1beta1",
    ];
    if !versions.contains(&document.api_version.as_str())
        || document.kind != "AuthenticationConfiguration"
    {
        let found = format!("{}, Kind={}", document.api_version, document.kind);
        return Err(OidcConfigError::Unreadable(format!(
            "unexpected apiVersion or kind: {found}"
        )));
    }

    let issuers: Vec<OidcIssuer> = document
        .jwt
        .into_iter()
        .enumerate()
        .map(issuer)
        .collect::<Result<_, _>>()?;
    for (index, current) in issuers.iter().enumerate() {
        if issuers[..index]
            .iter()
            .any(|earlier| earlier.url == current.url)
        {
            return Err(invalid(
                format!("jwt[{index}].issuer.url"),
                "Duplicate value",
            ));
        }
    }
    Ok(issuers)
}

fn issuer((index, document): (usize, JwtAuthenticator)) -> Result<OidcIssuer, OidcConfigError> {
    let field = |name: &str| format!("jwt[{index}].{name}");
    let JwtAuthenticator {
        issuer,
        claim_mappings,
        claim_validation_rules,
        user_validation_rules,
    } = document;

    check_url(&field("issuer.url"), &issuer.url)?;
    if issuer.audiences.is_empty() {
        return Err(invalid(
            field("issuer.audiences"),
            "at least one jwt[].issuer.audiences is required",
        ));
    }
    let policy = issuer.audience_match_policy.as_deref().unwrap_or_default();
    if !matches!(policy, "" | "MatchAny") {
        return Err(invalid(
            field("issuer.audienceMatchPolicy"),
            "must be MatchAny",
        ));
    }
    if !user_validation_rules.is_empty() {
        return Err(invalid(field("userValidationRules"), NO_EXPRESSIONS));
    }
    if !claim_mappings.extra.is_empty() {
        return Err(invalid(field("claimMappings.extra"), NO_EXPRESSIONS));
    }

    let mapping = |name: &str, document: PrefixedClaim| -> Result<ClaimMapping, OidcConfigError> {
        let name = field(&format!("claimMappings.{name}"));
        match (document.claim, document.expression) {
            (_, Some(_)) => Err(invalid(name, NO_EXPRESSIONS)),
            (None, None) => Err(invalid(name, "claim is required")),
            (Some(claim), None) => Ok(ClaimMapping {
                claim,
                prefix: document.prefix.unwrap_or_default(),
            }),
        }
    };
    if claim_mappings.username.claim.is_some() && claim_mappings.username.prefix.is_none() {
        return Err(invalid(
            field("claimMappings.username.prefix"),
            "prefix is required when claim is set. It can be set to an empty string to disable \
             prefixing",
        ));
    }

    let mut required = BTreeMap::new();
    for (rule_index, rule) in claim_validation_rules.into_iter().enumerate() {
        let (Some(claim), None) = (rule.claim, rule.expression) else {
            let path = field(&format!("claimValidationRules[{rule_index}]"));
            return Err(invalid(path, NO_EXPRESSIONS));
        };
        required.insert(claim, rule.required_value.unwrap_or_default());
    }

    Ok(OidcIssuer {
        username: mapping("username", claim_mappings.username)?,
        groups: claim_mappings
            .groups
            .map(|groups| mapping("groups", groups))
            .transpose()?,
        uid: claim_mappings
            .uid
            .map(|uid| mapping("uid", uid))
            .transpose()?
            .map(|uid| uid.claim),
        url: issuer.url,
        discovery_url: issuer.discovery_url,
        audiences: issuer.audiences,
        required,
        algorithms: JwsAlgorithm::ALL.to_vec(),
        authority: issuer.certificate_authority,
    })
}
