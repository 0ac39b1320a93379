//! CEL selectors of DeviceClasses and ResourceClaims, and their variable `device`.
//! <https://kubernetes.io/docs/reference/kubernetes-api/resource/device-class-v1/>

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::functions::opaque::OpaqueValue;
use super::functions::semver;
use super::types::{CelObjectType, CelType, DeclType};
use super::value::{CelKey, CelMap, CelValue, EvalError, EvalResult};
use super::{CompileError, Environment, PER_CALL_LIMIT, Program};
use crate::component::devices::qualify;
use crate::json::fields::entries;
use crate::quantity::Quantity;

/// Compiled expression that selects devices.
#[derive(Debug)]
pub struct DeviceSelector(Program);

// === impl DeviceSelector ===

impl DeviceSelector {
    /// Compiles an expression.
    ///
    /// # Errors
    /// If it has syntax or type errors, or its result cannot be a `bool`.
    pub fn compile(expression: &str) -> Result<Self, CompileError> {
        let fields = [
            ("driver", CelType::String),
            ("allowMultipleAllocations", CelType::Bool),
            ("attributes", CelType::Dyn.map().map()),
            (
                "capacity",
                CelType::Opaque("kubernetes.Quantity").map().map(),
            ),
        ];
        let device = DeclType::plain(CelObjectType::of("kubernetes.DRADevice", fields));
        let program = Environment::new()
            .with("device", device)
            .compile(expression)?;
        match program.result() {
            CelType::Bool | CelType::Dyn => Ok(Self(program)),
            other => Err(CompileError {
                issues: format!("must evaluate to bool or the unknown type, not {other}"),
            }),
        }
    }

    /// Returns whether a device of a ResourceSlice matches, and the cost of the evaluation.
    pub fn matches(&self, driver: &str, device: &Value) -> (Result<bool, EvalError>, u64) {
        let variables = match variable(driver, device) {
            Ok(device) => [device],
            Err(error) => return (Err(error), 0),
        };
        let (result, cost) = self.0.evaluate(variables.as_slice(), PER_CALL_LIMIT);
        let result = result.and_then(|value| match value {
            CelValue::Bool(matches) => Ok(matches),
            other => Err(EvalError::Other(format!(
                "the result {other} is not a bool"
            ))),
        });
        (result, cost)
    }
}

/// Whether the value of a version attribute is a semantic version.
pub(crate) fn is_version(text: &str) -> bool {
    semver::value_of(text).is_ok()
}

fn key(name: &str) -> CelKey {
    CelKey::String(name.into())
}

fn variable<'a>(driver: &str, device: &Value) -> EvalResult<'a> {
    Ok(CelValue::map(BTreeMap::from([
        (key("driver"), CelValue::text(driver)),
        (
            key("allowMultipleAllocations"),
            CelValue::Bool(device["allowMultipleAllocations"] == true),
        ),
        (
            key("attributes"),
            by_domain(driver, &device["attributes"], attribute)?,
        ),
        (
            key("capacity"),
            by_domain(driver, &device["capacity"], capacity)?,
        ),
    ])))
}

fn by_domain<'a>(
    driver: &str,
    values: &Value,
    convert: fn(&Value) -> EvalResult<'a>,
) -> EvalResult<'a> {
    let mut domains: BTreeMap<&str, BTreeMap<CelKey, CelValue<'a>>> = BTreeMap::new();
    for (name, value) in entries(values) {
        let (domain, id) = qualify(name, driver);
        domains
            .entry(domain)
            .or_default()
            .insert(key(id), convert(value)?);
    }
    let domains = domains
        .into_iter()
        .map(|(domain, values)| (key(domain), CelValue::map(values)));
    Ok(CelValue::Map(CelMap::OfMaps(Arc::new(domains.collect()))))
}

fn attribute<'a>(value: &Value) -> EvalResult<'a> {
    if let Some(version) = value["version"].as_str() {
        return semver::value_of(version);
    }
    let plain = value["int"].as_i64().map(CelValue::Int);
    let plain = plain.or_else(|| value["bool"].as_bool().map(CelValue::Bool));
    let plain = plain.or_else(|| value["string"].as_str().map(CelValue::text));
    plain.ok_or_else(|| EvalError::Other("unsupported attribute value".to_owned()))
}

fn capacity<'a>(value: &Value) -> EvalResult<'a> {
    // Error ignored: the API server has validated the quantity.
    let quantity = Quantity::from_json(&value["value"]).unwrap_or_default();
    Ok(CelValue::Opaque(OpaqueValue::Quantity(quantity)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn attributes_and_capacities_are_grouped_by_domain() {
        let device = json!({
            "attributes": {"model": {"string": "a"}, "other.io/cuda": {"version": "12.1.0"}},
            "capacity": {"memory": {"value": "8Gi"}},
        });
        let run = |text: &str| {
            DeviceSelector::compile(text)
                .unwrap()
                .matches("gpu.io", &device)
                .0
        };
        for expression in [
            "device.driver == 'gpu.io' && device.attributes['gpu.io'].model == 'a'",
            "device.attributes['other.io'].cuda.isGreaterThan(semver('12.0.0'))",
            "device.capacity['gpu.io'].memory.compareTo(quantity('4Gi')) > 0",
            "!has(device.attributes['unknown.io'].model) && !('unknown.io' in device.attributes)",
            "cel.bind(gpu, device.attributes['gpu.io'], gpu.model == 'a')",
        ] {
            assert_eq!(run(expression), Ok(true), "{expression}");
        }
        assert_eq!(
            run("device.attributes['gpu.io'].fast"),
            Err(EvalError::NoKey("fast".to_owned()))
        );
        assert!(DeviceSelector::compile("device.driver").is_err());
    }
}
