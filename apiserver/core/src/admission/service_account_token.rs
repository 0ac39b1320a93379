//! Signs the token of a Secret for the token controller, which has no signing key. Kubernetes has
//! no such plugin.

use api::component::token_secret::{ACCOUNT_NAME, ACCOUNT_UID, CONTROLLER, TOKEN, TYPE};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::plugin::prelude::*;
use crate::authn::token_secret::Claims;
use crate::user::User;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| {
        admission.updates(kinds::SECRET)
            && admission.call.user.name == User::service_account("kube-system", CONTROLLER).name
    },
    mutate,
    ..Plugin::NO_OP
};

fn mutate(admission: &mut Admission<'_>, secret: &mut Value) -> PlanResult<()> {
    if secret["type"] != TYPE
        || secret["data"][TOKEN]
            .as_str()
            .is_some_and(|token| !token.is_empty())
    {
        return Ok(());
    }

    let call = admission.call;
    let annotation = |key: &str| {
        secret["metadata"]["annotations"][key]
            .as_str()
            .unwrap_or_default()
    };
    let claims = Claims {
        namespace: call.namespace(),
        secret: call.name(),
        account: annotation(ACCOUNT_NAME),
        account_uid: annotation(ACCOUNT_UID),
    };

    let token = call.sign_token(&claims.to_json())?;
    object::object_field_mut(secret, "data")
        .insert(TOKEN.into(), BASE64_STANDARD.encode(token).into());
    Ok(())
}
