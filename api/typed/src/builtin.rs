//! List of the built-in types that components decode, encode and cache.

use crate::json::{FromJson, ToJson};
use crate::object::impl_object;

/// Returns the JSON of an object with all times that k8s-openapi requires. The API accepts objects without them.
fn with_required_times(type_name: &str, json: &str) -> Result<String, serde_json::Error> {
    let schemas = api::schema::builtin();
    let mut object = serde_json::from_str(json)?;
    if let Some(id) = schemas.by_name(type_name) {
        schemas.set_required_times(&api::schema::FieldType::Object(id), &mut object);
    }
    Ok(object.to_string())
}

macro_rules! type_name {
    ($group:ident, $version:ident, $kind:ident) => {
        concat!(
            stringify!($group),
            ".",
            stringify!($version),
            ".",
            stringify!($kind)
        )
    };
}

macro_rules! impl_json {
    ($group:ident::$version:ident: $($kind:ident),+) => {$(
        impl FromJson for k8s_openapi::api::$group::$version::$kind {
            fn from_json(json: &str) -> Result<Self, serde_json::Error> {
                serde_json::from_str(json).or_else(|_| {
                    serde_json::from_str(&with_required_times(type_name!($group, $version, $kind), json)?)
                })
            }
        }

        impl ToJson for k8s_openapi::api::$group::$version::$kind {
            fn to_json(&self) -> Result<Vec<u8>, serde_json::Error> {
                serde_json::to_vec(self)
            }
        }
    )+};
}

macro_rules! kinds {
    ($($group:ident::$version:ident: $($kind:ident),+;)*) => {
        $(
            impl_json!($group::$version: $($kind),+);
            $(impl_object!(k8s_openapi::api::$group::$version::$kind);)+
        )*

        #[test]
        fn decodes_whatever_the_api_accepts() {
            $($(tests::check::<k8s_openapi::api::$group::$version::$kind>(type_name!($group, $version, $kind));)+)*
        }
    };
}

// Parts of objects. The test decodes them with the kinds that contain them.
impl_json!(core::v1: Container, NodeStatus, PodSpec, PodTemplateSpec);

kinds! {
    apps::v1: ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet;
    autoscaling::v2: HorizontalPodAutoscaler;
    batch::v1: CronJob, Job;
    certificates::v1: CertificateSigningRequest, ClusterTrustBundle, PodCertificateRequest;
    coordination::v1: Lease;
    core::v1: ConfigMap, Endpoints, Event, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod,
        ReplicationController, ResourceQuota, Secret, Service, ServiceAccount;
    discovery::v1: EndpointSlice;
    networking::v1: Ingress, IngressClass, NetworkPolicy, ServiceCIDR;
    node::v1: RuntimeClass;
    policy::v1: PodDisruptionBudget;
    resource::v1: DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice;
    storage::v1: CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment, VolumeAttributesClass;
}

#[cfg(test)]
mod tests {
    use api::schema::{FieldType, builtin};
    use serde_json::{Value, json};

    /// Returns a value with all nested objects, lists and maps down to `depth`.
    fn example(kind: &FieldType, depth: usize, scalar: fn(&FieldType) -> Value) -> Value {
        match kind {
            FieldType::Object(id) => {
                let fields =
                    builtin().get(*id).fields.iter().filter(|field| {
                        depth > 0 && !matches!(&*field.name, "apiVersion" | "kind")
                    });
                fields
                    .map(|field| (&*field.name, example(&field.kind, depth - 1, scalar)))
                    .collect()
            }
            FieldType::List(inner) | FieldType::Wrapped(inner) => {
                json!([example(inner, depth, scalar)])
            }
            FieldType::Map(inner) => json!({"key": example(inner, depth, scalar)}),
            other => scalar(other),
        }
    }

    fn extreme(kind: &FieldType) -> Value {
        match kind {
            FieldType::Int32 | FieldType::IntOrString | FieldType::Quantity => i32::MIN.into(),
            FieldType::Int64 => i64::MAX.into(),
            FieldType::Bool => true.into(),
            FieldType::Time | FieldType::MicroTime => "0000-01-01T01:00:00.000001+01:00".into(),
            FieldType::Fields => json!({}),
            _ => "AA\n==".into(),
        }
    }

    /// Checks that objects with missing, null and extreme values can be decoded in the form that the API stores.
    pub(super) fn check<T: super::FromJson>(type_name: &str) {
        let id = builtin().by_name(type_name).expect(type_name);
        for depth in [0, 1, 2, 3, 4, 20] {
            for scalar in [extreme, |_: &FieldType| Value::Null] {
                let mut object = example(&FieldType::Object(id), depth, scalar);
                assert_eq!(builtin().decode(id, &mut object).errors, []);
                builtin().default(id, &mut object).expect("small defaults");
                T::from_json(&object.to_string()).expect(type_name);
            }
        }
    }
}
