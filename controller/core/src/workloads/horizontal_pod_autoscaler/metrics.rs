//! The types of metrics: their paths in the metrics APIs (`k8s.io/metrics`), their responses and
//! their status.

use std::collections::BTreeMap;
use std::fmt;

use api::quantity::{Quantity, QuantityFormat};
use api::url_encoding;
use api_typed::component::label_selector;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    self, CrossVersionObjectReference, MetricIdentifier, MetricSpec, MetricStatus, MetricTarget,
    MetricValueStatus,
};
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use serde_json::Value;

use super::error::MetricError;
use super::replica_calculator::{PodTarget, ReplicaCalculator, Sample};
use crate::framework::api_resources::ApiResources;
use crate::framework::write::RestMapping;

/// API group with the CPU and memory usage of pods.
pub const RESOURCE_GROUP: &str = "metrics.k8s.io";
/// API group with other metrics of objects in the cluster.
pub const CUSTOM_GROUP: &str = "custom.metrics.k8s.io";
/// API group with metrics from outside the cluster.
pub const EXTERNAL_GROUP: &str = "external.metrics.k8s.io";

/// An entry of `spec.metrics`.
pub struct Metric<'a> {
    type_name: &'a str,
    source: Source<'a>,
    target: &'a MetricTarget,
}

#[derive(Clone, Copy)]
enum Source<'a> {
    /// A resource of whole pods, or of the container with this name.
    Resource(&'a str, Option<&'a str>),
    Pods(&'a MetricIdentifier),
    Object(&'a MetricIdentifier, &'a CrossVersionObjectReference),
    External(&'a MetricIdentifier),
}

/// Result of one metric.
pub struct Proposal {
    /// Replicas at which the metric reaches its target.
    pub replicas: i32,
    /// Name of the metric in events and conditions.
    pub description: String,
    /// Entry of `status.currentMetrics`.
    pub status: MetricStatus,
}

/// Returns the resource of a referenced object.
///
/// # Errors
///
/// Fails if the API server does not serve the kind.
pub fn resource_of<'r>(
    reference: &CrossVersionObjectReference,
    resources: &'r ApiResources,
) -> Result<&'r RestMapping, MetricError> {
    let api_version = reference.api_version.as_deref().unwrap_or_default();
    let kind = &reference.kind;
    resources
        .of_group_kind(api_version, kind)
        .ok_or_else(|| MetricError::UnknownKind {
            kind: kind.clone(),
            api_version: api_version.into(),
        })
}

// === impl Metric ===

impl<'a> Metric<'a> {
    /// Returns the metric; `None` if the source of its type is missing.
    pub fn from_spec(spec: &'a MetricSpec) -> Option<Metric<'a>> {
        let (source, target) = match spec.type_.as_str() {
            "Resource" => {
                let source = spec.resource.as_ref()?;
                (Source::Resource(&source.name, None), &source.target)
            }
            "ContainerResource" => {
                let source = spec.container_resource.as_ref()?;
                (
                    Source::Resource(&source.name, Some(&source.container)),
                    &source.target,
                )
            }
            "Pods" => {
                let source = spec.pods.as_ref()?;
                (Source::Pods(&source.metric), &source.target)
            }
            "Object" => {
                let source = spec.object.as_ref()?;
                (
                    Source::Object(&source.metric, &source.described_object),
                    &source.target,
                )
            }
            "External" => {
                let source = spec.external.as_ref()?;
                (Source::External(&source.metric), &source.target)
            }
            _ => return None,
        };

        Some(Metric {
            type_name: &spec.type_,
            source,
            target,
        })
    }

    /// Returns the reason of events and conditions if the metric is missing.
    pub fn failure_reason(&self) -> &'static str {
        match self.source {
            Source::Resource(_, None) => "FailedGetResourceMetric",
            Source::Resource(_, Some(_)) => "FailedGetContainerResourceMetric",
            Source::Pods(_) => "FailedGetPodsMetric",
            Source::Object(..) => "FailedGetObjectMetric",
            Source::External(_) => "FailedGetExternalMetric",
        }
    }

    /// Returns path and query of the metric's values.
    ///
    /// # Errors
    ///
    /// Fails if the metric's selector is invalid, or its API group or object kind is not served.
    pub fn path(
        &self,
        resources: &ApiResources,
        namespace: &str,
        pod_selector: &str,
    ) -> Result<String, MetricError> {
        let pods = format!("labelSelector={}", url_encoding::encode(pod_selector));
        let (group, rest) = match self.source {
            Source::Resource(..) => (RESOURCE_GROUP, format!("pods?{pods}")),
            Source::Pods(metric) => (
                CUSTOM_GROUP,
                format!(
                    "pods/*/{}&{pods}",
                    name_and_query(metric, "metricLabelSelector")?
                ),
            ),
            Source::Object(metric, object) => {
                let resource = resource_of(object, resources)?;
                let object = match (&*resource.group, &*resource.plural) {
                    // Always the autoscaler's own namespace.
                    _ if resource.is::<Namespace>() => "metrics".to_owned(),
                    ("", plural) => format!("{plural}/{}", url_encoding::encode(&object.name)),
                    (group, plural) => {
                        format!("{plural}.{group}/{}", url_encoding::encode(&object.name))
                    }
                };
                (
                    CUSTOM_GROUP,
                    format!(
                        "{object}/{}",
                        name_and_query(metric, "metricLabelSelector")?
                    ),
                )
            }
            Source::External(metric) => (EXTERNAL_GROUP, name_and_query(metric, "labelSelector")?),
        };

        match resources.preferred_versions.get(group) {
            Some(version) => Ok(format!(
                "/apis/{group}/{version}/namespaces/{namespace}/{rest}"
            )),
            None => Err(MetricError::NoApiService(group)),
        }
    }

    /// Computes the replicas from the response for [`Self::path`].
    ///
    /// # Errors
    ///
    /// Fails if the response has no usable values, the target is not positive, or the pods or their
    /// requests are missing.
    pub fn propose(
        &self,
        response: &Value,
        calculator: &ReplicaCalculator,
    ) -> Result<Proposal, MetricError> {
        let items = response["items"]
            .as_array()
            .filter(|items| !items.is_empty());
        let items = items.ok_or(MetricError::NoMetrics)?;

        let (replicas, current) = match self.source {
            Source::Resource(resource, container) => {
                let samples = items
                    .iter()
                    .filter_map(|item| resource_sample(item, resource, container));
                self.propose_from_pod_samples(&samples.collect(), calculator)?
            }
            Source::Pods(_) => self.propose_from_pod_samples(
                &items.iter().filter_map(custom_sample).collect(),
                calculator,
            )?,
            Source::Object(..) | Source::External(_) => {
                let total = sum(items.iter().map(|item| &item["value"]));
                self.propose_from_total(total.ok_or(MetricError::InvalidValue)?, calculator)?
            }
        };
        Ok(Proposal {
            replicas,
            description: self.to_string(),
            status: self.status(current),
        })
    }

    fn propose_from_pod_samples(
        &self,
        samples: &BTreeMap<&str, Sample>,
        calculator: &ReplicaCalculator,
    ) -> Result<(i32, MetricValueStatus), MetricError> {
        let target = match (self.source, self.utilization_target()) {
            (Source::Resource(resource, container), Some(percent)) => PodTarget::Utilization {
                percent,
                resource,
                container,
            },
            _ => PodTarget::Average(target_value(self.target.average_value.as_ref())?),
        };

        let (replicas, totals) = calculator.for_pod_samples(samples, target)?;
        let average_value = Some(self.quantity(totals.average()));
        Ok((
            replicas,
            MetricValueStatus {
                average_value,
                average_utilization: totals.utilization(),
                value: None,
            },
        ))
    }

    fn propose_from_total(
        &self,
        value: i64,
        calculator: &ReplicaCalculator,
    ) -> Result<(i32, MetricValueStatus), MetricError> {
        let is_average = match self.source {
            Source::Object(..) => self.target.type_ == "AverageValue",
            _ => self.target.average_value.is_some(),
        };

        let mut current = MetricValueStatus::default();
        if is_average {
            let target = target_value(self.target.average_value.as_ref())?;
            let (replicas, average) = calculator.for_average_value(value, target);
            current.average_value = Some(self.quantity(average));
            return Ok((replicas, current));
        }

        current.value = Some(self.quantity(value));
        let target = target_value(self.target.value.as_ref())?;
        let replicas = calculator.for_value(value, target)?;
        Ok((replicas, current))
    }

    fn utilization_target(&self) -> Option<i32> {
        if self.target.average_value.is_some() {
            return None;
        }
        self.target.average_utilization
    }

    fn quantity(&self, milli: i64) -> ApiQuantity {
        let is_memory = matches!(self.source, Source::Resource("memory", _));
        let format = if is_memory {
            QuantityFormat::BinarySi
        } else {
            QuantityFormat::DecimalSi
        };
        ApiQuantity(Quantity::from_milli(milli, format).to_string())
    }

    fn status(&self, current: MetricValueStatus) -> MetricStatus {
        let mut status = MetricStatus {
            type_: self.type_name.to_owned(),
            ..MetricStatus::default()
        };
        match self.source {
            Source::Resource(name, None) => {
                status.resource = Some(v2::ResourceMetricStatus {
                    name: name.into(),
                    current,
                })
            }
            Source::Resource(name, Some(container)) => {
                let name = name.into();
                let container = container.into();
                status.container_resource = Some(v2::ContainerResourceMetricStatus {
                    name,
                    container,
                    current,
                });
            }
            Source::Pods(metric) => {
                status.pods = Some(v2::PodsMetricStatus {
                    metric: metric.clone(),
                    current,
                })
            }
            Source::Object(metric, object) => {
                let metric = metric.clone();
                let described_object = object.clone();
                status.object = Some(v2::ObjectMetricStatus {
                    metric,
                    described_object,
                    current,
                });
            }
            Source::External(metric) => {
                status.external = Some(v2::ExternalMetricStatus {
                    metric: metric.clone(),
                    current,
                })
            }
        }
        status
    }
}

impl fmt::Display for Metric<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.source {
            Source::Resource(name, _) if self.utilization_target().is_none() => {
                write!(f, "{name} resource")
            }
            Source::Resource(name, container) => {
                let scope = if container.is_some() {
                    "container resource"
                } else {
                    "resource"
                };
                write!(f, "{name} {scope} utilization (percentage of request)")
            }
            Source::Pods(metric) => write!(f, "pods metric {}", metric.name),
            Source::Object(metric, object) => write!(f, "{} metric {}", object.kind, metric.name),
            Source::External(metric) => write!(f, "external metric {}", metric.name),
        }
    }
}

/// Returns the name of a metric, followed by a query with its selector.
fn name_and_query(metric: &MetricIdentifier, parameter: &str) -> Result<String, MetricError> {
    let selector = label_selector(Some(&metric.selector.clone().unwrap_or_default()));
    if selector.requirements().is_empty() && !selector.is_everything() {
        return Err(MetricError::InvalidSelector);
    }
    Ok(format!(
        "{}?{parameter}={}",
        url_encoding::encode(&metric.name),
        url_encoding::encode(&selector.to_string())
    ))
}

fn parse_milli(quantity: &str) -> Option<i64> {
    Some(quantity.parse::<Quantity>().ok()?.milli_value())
}

fn target_value(target: Option<&ApiQuantity>) -> Result<i64, MetricError> {
    target
        .and_then(|target| parse_milli(&target.0))
        .filter(|value| *value > 0)
        .ok_or(MetricError::InvalidTarget)
}

/// Adds quantities; `None` if there are none, or one is invalid.
fn sum<'v>(quantities: impl Iterator<Item = &'v Value>) -> Option<i64> {
    let mut total = None;
    for quantity in quantities {
        let value = match quantity.as_str() {
            Some(text) => parse_milli(text)?,
            None => parse_milli(&quantity.to_string())?,
        };
        total = Some(value.saturating_add(total.unwrap_or(0)));
    }
    total
}

/// Returns pod name and sample of a `PodMetrics`.
fn resource_sample<'v>(
    item: &'v Value,
    resource: &str,
    container: Option<&str>,
) -> Option<(&'v str, Sample)> {
    let containers = item["containers"].as_array()?.iter();
    let selected = containers.filter(|entry| container.is_none_or(|name| entry["name"] == name));
    let value = sum(selected.map(|entry| &entry["usage"][resource]))?;

    let end: Timestamp = item["timestamp"].as_str()?.parse().ok()?;
    let window = formats::units::parse_signed_duration(item["window"].as_str()?)?;
    let cpu_since = if resource == "cpu" {
        end.checked_sub(window).ok()
    } else {
        None
    };
    Some((
        item["metadata"]["name"].as_str()?,
        Sample { value, cpu_since },
    ))
}

/// Returns pod name and sample of a `MetricValue`.
fn custom_sample(item: &Value) -> Option<(&str, Sample)> {
    let value = sum(std::iter::once(&item["value"]))?;
    Some((
        item["describedObject"]["name"].as_str()?,
        Sample {
            value,
            cpu_since: None,
        },
    ))
}
