//! Translates `sessionPersistence` (GEP-1619).

use api_typed::gateway_api::SessionPersistence;
use gateway_core::model::{CookieAttributes, Filter, Session};

use super::{Problem, RuleError, RuleTranslator, duration};

impl RuleTranslator<'_, '_> {
    /// Returns the filter for the rule with this index. An invalid session does not drop the rule,
    /// which may protect a path.
    pub(super) fn session(&mut self, spec: &SessionPersistence, index: usize) -> Option<Filter> {
        if spec.idle_timeout.is_some() {
            self.report(Problem::new(
                "UnsupportedValue",
                "sessionPersistence.idleTimeout is ignored".to_owned(),
            ));
        }

        // Rules do not share a session unless they name it.
        let object = &self.route.object;
        let default_name = format!("orlop-{}-{}-{index}", object.namespace, object.name);
        match translate(spec, default_name) {
            Ok(filter) => Some(filter),
            Err(error) => {
                let message = format!("sessionPersistence is ignored: {error}");
                self.report(Problem::new("UnsupportedValue", message));
                None
            }
        }
    }
}

fn translate(spec: &SessionPersistence, default_name: String) -> Result<Filter, RuleError> {
    let lifetime_seconds =
        duration(spec.absolute_timeout.as_deref())?.map(|timeout| timeout.as_secs().max(1));
    let is_cookie = spec.r#type.as_deref() != Some("Header");
    let carrier = if is_cookie {
        &spec.cookie_config
    } else {
        &spec.header
    };

    let mut cookie = None;
    if is_cookie {
        let is_permanent = carrier.lifetime_type.as_deref() == Some("Permanent");
        cookie = Some(CookieAttributes {
            path: carrier.path.clone(),
            max_age_seconds: if is_permanent { lifetime_seconds } else { None },
            ..CookieAttributes::default()
        });
    }

    let name = spec
        .session_name
        .clone()
        .or_else(|| carrier.name.clone())
        .unwrap_or(default_name);
    let filter = Filter::Session(Session {
        name,
        cookie,
        lifetime_seconds,
    });
    filter.validate()?;
    Ok(filter)
}
