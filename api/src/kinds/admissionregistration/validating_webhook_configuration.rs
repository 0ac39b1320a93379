//! ValidatingWebhookConfiguration: webhooks that check objects before they are stored.

use super::webhooks;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    set_defaults: |object| webhooks::set_defaults(object, false),
    validate: webhooks::validate,
    columns: webhooks::columns,
    ..Kind::api_extension(Names::new(
        "admissionregistration.k8s.io",
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
    ))
};
