//! Conditions in the status of typed objects. [`api::component::condition`] has the same functions for JSON.
//!
//! A condition is built without its transition time, which [`set`] or [`Condition::replacing`] adds. The time changes
//! only when the status does, as in Kubernetes' `meta.SetStatusCondition`.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1 as apps;
use k8s_openapi::api::autoscaling::v2 as autoscaling;
use k8s_openapi::api::batch::v1 as batch;
use k8s_openapi::api::certificates::v1 as certificates;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;

use crate::time::to_api_time;

/// Condition of any kind. Most kinds have a type of their own for it.
pub trait Condition: Sized {
    /// Returns the type, for example `Ready`.
    fn type_(&self) -> &str;

    /// Returns the status: `True`, `False` or `Unknown`.
    fn status(&self) -> &str;

    /// Returns the time at which the status last changed.
    fn transition_time(&self) -> Option<Timestamp>;

    /// Returns the condition with this transition time, whatever its previous status was. It is for a status that is
    /// known to change, and for controllers that deviate from the rule in Kubernetes too.
    #[must_use]
    fn changed_at(self, time: Timestamp) -> Self;

    /// Returns the condition with the transition time of `previous` if that has the same status, otherwise with `now`.
    #[must_use]
    fn replacing(self, previous: Option<&Self>, now: Timestamp) -> Self {
        let unchanged = previous.filter(|previous| previous.status() == self.status());
        self.changed_at(unchanged.and_then(Self::transition_time).unwrap_or(now))
    }

    /// Whether the status is `True`.
    fn is_true(&self) -> bool {
        self.status() == "True"
    }
}

/// Object with `status.conditions`.
pub trait HasConditions {
    /// Type of its conditions.
    type Condition: Condition;

    /// Returns all conditions.
    fn conditions(&self) -> &[Self::Condition];

    /// Returns the condition with this type.
    fn condition(&self, kind: &str) -> Option<&Self::Condition> {
        find(self.conditions(), kind)
    }

    /// Returns the condition with this type, if its status is `True`.
    fn true_condition(&self, kind: &str) -> Option<&Self::Condition> {
        self.conditions()
            .iter()
            .find(|condition| condition.type_() == kind && condition.is_true())
    }
}

/// Returns the condition with this type in a list.
pub fn find<'a, C: Condition>(conditions: &'a [C], kind: &str) -> Option<&'a C> {
    conditions
        .iter()
        .find(|condition| condition.type_() == kind)
}

/// Adds a condition to a list, or replaces the one of its type in place. See [`Condition::replacing`] for the time.
pub fn set<C: Condition>(conditions: &mut Vec<C>, condition: C, now: Timestamp) {
    let previous = find(conditions, condition.type_());
    let condition = condition.replacing(previous, now);
    insert(conditions, condition);
}

/// Like [`set`], for a condition that has its transition time.
pub fn insert<C: Condition>(conditions: &mut Vec<C>, condition: C) {
    match conditions
        .iter_mut()
        .find(|previous| previous.type_() == condition.type_())
    {
        Some(previous) => *previous = condition,
        None => conditions.push(condition),
    }
}

/// Like [`set`], but moves the condition to the end of the list.
pub fn set_last<C: Condition>(conditions: &mut Vec<C>, condition: C, now: Timestamp) {
    let previous = remove(conditions, condition.type_());
    conditions.push(condition.replacing(previous.as_ref(), now));
}

/// Removes the conditions with this type from a list, and returns the first.
pub fn remove<C: Condition>(conditions: &mut Vec<C>, kind: &str) -> Option<C> {
    conditions
        .extract_if(.., |condition| condition.type_() == kind)
        .reduce(|first, _| first)
}

/// Returns a condition of the type that Services and newer kinds share. That type requires a transition time, which is
/// the Unix epoch until the caller sets it.
pub fn standard(kind: &str, status: &str, reason: &str, message: String) -> meta::Condition {
    meta::Condition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message,
        last_transition_time: meta::Time(Timestamp::UNIX_EPOCH),
        observed_generation: None,
    }
}

/// Field that is required in the conditions of some kinds, and optional in others.
trait Field<T> {
    fn value(&self) -> Option<&T>;
}

impl<T> Field<T> for T {
    fn value(&self) -> Option<&T> {
        Some(self)
    }
}

impl<T> Field<T> for Option<T> {
    fn value(&self) -> Option<&T> {
        self.as_ref()
    }
}

macro_rules! impl_conditions {
    ($($object:ty: $condition:ty,)*) => {$(
        impl Condition for $condition {
            fn type_(&self) -> &str {
                Field::<String>::value(&self.type_).map_or("", String::as_str)
            }

            fn status(&self) -> &str {
                Field::<String>::value(&self.status).map_or("", String::as_str)
            }

            fn transition_time(&self) -> Option<Timestamp> {
                Field::<meta::Time>::value(&self.last_transition_time).map(|time| time.0)
            }

            fn changed_at(self, time: Timestamp) -> Self {
                Self { last_transition_time: to_api_time(time).into(), ..self }
            }
        }

        impl HasConditions for $object {
            type Condition = $condition;

            fn conditions(&self) -> &[$condition] {
                self.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
            }
        }
    )*};
}

impl_conditions! {
    apps::Deployment: apps::DeploymentCondition,
    apps::ReplicaSet: apps::ReplicaSetCondition,
    apps::StatefulSet: apps::StatefulSetCondition,
    autoscaling::HorizontalPodAutoscaler: autoscaling::HorizontalPodAutoscalerCondition,
    batch::Job: batch::JobCondition,
    certificates::CertificateSigningRequest: certificates::CertificateSigningRequestCondition,
    core::Namespace: core::NamespaceCondition,
    core::Node: core::NodeCondition,
    core::PersistentVolumeClaim: core::PersistentVolumeClaimCondition,
    core::Pod: core::PodCondition,
    core::Service: meta::Condition,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn typed_and_json_conditions_get_the_same_times() {
        let mut typed = Vec::<apps::DeploymentCondition>::new();
        let mut documents = Vec::new();
        for (second, kind, status) in [
            (1, "A", "True"),
            (2, "B", "True"),
            (3, "A", "True"),
            (4, "B", "False"),
        ] {
            let condition = json!({"type": kind, "status": status, "reason": second.to_string()});
            set(
                &mut typed,
                from_value(condition.clone()).unwrap(),
                at(second),
            );
            api::component::condition::set(
                &mut documents,
                condition,
                &api::time::format(at(second)),
            );
        }
        let times: Vec<_> = typed
            .iter()
            .map(|it| (it.type_(), it.transition_time()))
            .collect();
        assert_eq!(times, [("A", Some(at(1))), ("B", Some(at(4)))]);
        assert_eq!(json!(typed), Value::from(documents));
    }

    #[test]
    fn true_condition_is_found_behind_a_false_one_of_its_type() {
        let conditions =
            ["False", "True"].map(|status| json!({"type": "Complete", "status": status}));
        let job: k8s_openapi::api::batch::v1::Job =
            from_value(json!({"status": {"conditions": conditions}})).unwrap();
        assert!(job.true_condition("Complete").is_some());
    }

    #[test]
    fn condition_keeps_its_time_when_it_moves_to_the_end() {
        let mut conditions = Vec::new();
        for (second, kind) in [(1, "A"), (2, "B"), (3, "A")] {
            set_last(
                &mut conditions,
                standard(kind, "True", "Reason", String::new()),
                at(second),
            );
        }
        let times: Vec<_> = conditions
            .iter()
            .map(|it| (it.type_(), it.transition_time()))
            .collect();
        assert_eq!(times, [("B", Some(at(2))), ("A", Some(at(1)))]);
    }
}
