//! State of a `podCertificate` source of a projected volume (KEP-4317): when to request a
//! certificate, and which key and certificate the volume has.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::PodCertificateRequest;

use crate::saturating_time::saturating_add;
use crate::trust_bundle::certificates;

/// Maximum random delay of a refresh, so that pods that started together do not all refresh
/// together.
pub const MAX_REFRESH_JITTER: Duration = Duration::from_secs(300);
/// Age after which a request that is not in the cache counts as deleted.
const ASSUME_DELETED_AFTER: Duration = Duration::from_secs(600);
/// Time by which a refresh may be late before the pod receives a warning.
const REFRESH_OVERDUE_AFTER: Duration = Duration::from_secs(600);

/// State of one source. It has no `Debug`, because it contains private keys.
#[derive(Default)]
pub struct PodCertificate {
    issued: Option<Issued>,
    pending: Option<Pending>,
    /// Why the signer has denied or failed a request. This is final.
    refusal: Option<String>,
}

/// Private key and its certificate chain, both in PEM format.
#[derive(Clone)]
pub struct Credentials {
    /// Private key in PKCS #8.
    pub key: String,
    /// Certificate of the key, then the intermediate ones.
    pub chain: String,
}

/// Reason why a source has no credentials.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    /// The signer has denied the request, or has failed. Contains the message for the user.
    #[error("{0}")]
    Refused(String),
    /// The first certificate is not issued yet.
    #[error(
        "credential bundle is not issued yet: PodCertificateRequest {request:?} waits for the \
         signer {signer}"
    )]
    Pending {
        /// Name of the PodCertificateRequest.
        request: String,
        /// Name of the signer.
        signer: String,
    },
}

struct Issued {
    credentials: Credentials,
    refresh_at: Timestamp,
    expires_at: Timestamp,
    /// Reason of the last warning.
    last_warning: Option<&'static str>,
}

struct Pending {
    request: String,
    key: String,
    created_at: Timestamp,
}

impl PodCertificate {
    /// Returns whether to generate a key and create a PodCertificateRequest for it.
    pub fn needs_request(&self, now: Timestamp) -> bool {
        self.refusal.is_none()
            && self.pending.is_none()
            && self
                .issued
                .as_ref()
                .is_none_or(|issued| issued.refresh_at <= now)
    }

    /// Records the name of a created request, and its private key.
    pub fn requested(&mut self, request: String, key: String, now: Timestamp) {
        self.pending = Some(Pending {
            request,
            key,
            created_at: now,
        });
    }

    /// Returns the name of the request that waits for its signer.
    pub fn pending_request(&self) -> Option<&str> {
        self.pending
            .as_ref()
            .map(|pending| pending.request.as_str())
    }

    /// Processes the cached state of the pending request. The next refresh is delayed by `jitter`.
    pub fn observe(
        &mut self,
        request: Option<&PodCertificateRequest>,
        jitter: Duration,
        now: Timestamp,
    ) {
        let Some(request) = request else {
            if let Some(pending) = &self.pending
                && saturating_add(pending.created_at, ASSUME_DELETED_AFTER) <= now
            {
                self.pending = None;
            }
            return;
        };
        let Some(status) = &request.status else {
            return;
        };
        // The API server accepts only one condition: `Issued`, `Denied` or `Failed`.
        let Some(condition) = status.conditions.iter().flatten().next() else {
            return;
        };
        let Some(Pending { key, .. }) = self.pending.take() else {
            return;
        };

        if condition.type_ != "Issued" {
            let outcome = condition.type_.to_lowercase();
            let reason = &condition.reason;
            let message = &condition.message;
            self.refusal = Some(format!(
                "PodCertificateRequest was permanently {outcome}: reason={reason:?} \
                 message={message:?}"
            ));
            return;
        }

        let chain = certificates(status.certificate_chain.as_deref().unwrap_or_default()).collect();
        self.issued = Some(Issued {
            credentials: Credentials { key, chain },
            refresh_at: saturating_add(
                status.begin_refresh_at.as_ref().map_or(now, |time| time.0),
                jitter,
            ),
            expires_at: status.not_after.as_ref().map_or(now, |time| time.0),
            last_warning: None,
        });
    }

    /// Returns reason and message of a warning for the pod, once, if the certificate was not
    /// refreshed in time.
    pub fn poll_warning(&mut self, now: Timestamp) -> Option<(&'static str, &'static str)> {
        let issued = self.issued.as_mut()?;
        let (reason, message) = if issued.expires_at < now {
            ("CertificateExpired", "PodCertificate expired")
        } else if saturating_add(issued.refresh_at, REFRESH_OVERDUE_AFTER) < now {
            (
                "CertificateOverdueForRefresh",
                "PodCertificate refresh overdue",
            )
        } else {
            return None;
        };

        if issued.last_warning == Some(reason) {
            return None;
        }
        issued.last_warning = Some(reason);
        Some((reason, message))
    }

    /// Returns the current credentials.
    ///
    /// # Errors
    /// Before `signer` has issued the first certificate, and after it has refused one.
    pub fn credentials(&self, signer: &str) -> Result<&Credentials, CredentialsError> {
        match (&self.refusal, &self.issued) {
            (Some(refusal), _) => Err(CredentialsError::Refused(refusal.clone())),
            (None, Some(issued)) => Ok(&issued.credentials),
            (None, None) => Err(CredentialsError::Pending {
                request: self.pending_request().unwrap_or_default().to_owned(),
                signer: signer.to_owned(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn at(minute: i64) -> Timestamp {
        Timestamp::from_second(minute * 60).unwrap()
    }

    fn answer(state: &mut PodCertificate, condition: &str, minute: i64) {
        let request = json!({"status": {
            "conditions": [{"type": condition, "reason": "R", "lastTransitionTime": at(minute)}],
            "beginRefreshAt": at(minute + 30), "notAfter": at(minute + 60),
        }});
        state.observe(
            Some(&serde_json::from_value(request).unwrap()),
            Duration::ZERO,
            at(minute),
        );
    }

    fn key(state: &PodCertificate) -> String {
        state
            .credentials("s")
            .map_or_else(|error| error.to_string(), |issued| issued.key.clone())
    }

    #[test]
    fn key_is_used_until_its_successor_has_a_certificate() {
        let mut state = PodCertificate::default();
        assert!(state.needs_request(at(0)));
        state.requested("r1".into(), "k1".into(), at(0));
        assert!(key(&state).contains("not issued yet"));
        answer(&mut state, "Issued", 0);
        assert_eq!(
            [29, 30].map(|minute| state.needs_request(at(minute))),
            [false, true]
        );
        state.requested("r2".into(), "k2".into(), at(30));
        let warnings =
            [39, 41, 42, 61].map(|minute| state.poll_warning(at(minute)).map(|(reason, _)| reason));
        assert_eq!(
            warnings,
            [
                None,
                Some("CertificateOverdueForRefresh"),
                None,
                Some("CertificateExpired")
            ]
        );
        assert_eq!(key(&state), "k1");
        answer(&mut state, "Issued", 62);
        assert_eq!(key(&state), "k2");
    }

    #[test]
    fn deleted_request_is_repeated_but_a_denied_one_is_not() {
        let mut state = PodCertificate::default();
        state.requested("r1".into(), "k1".into(), at(0));
        for (minute, expected) in [(9, false), (10, true)] {
            state.observe(None, Duration::ZERO, at(minute));
            assert_eq!(state.needs_request(at(minute)), expected);
        }
        state.requested("r2".into(), "k2".into(), at(10));
        answer(&mut state, "Denied", 10);
        assert!(!state.needs_request(at(1000)));
        assert!(key(&state).contains("permanently denied: reason=\"R\""));
    }
}
