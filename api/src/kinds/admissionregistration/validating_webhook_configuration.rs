//! ValidatingWebhookConfiguration: webhooks that check objects before they are stored.

use super::webhooks;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        categories: &["api-extensions"],
        ..Names::new(
            "admissionregistration.k8s.io",
            "ValidatingWebhookConfiguration",
            "validatingwebhookconfigurations",
        )
    },
    allows_unqualified_finalizers: true,
    requires_resource_version: true,
    set_defaults: |object| webhooks::set_defaults(object, false),
    validate: webhooks::validate,
    columns: webhooks::columns,
    ..Kind::CLUSTER
};
