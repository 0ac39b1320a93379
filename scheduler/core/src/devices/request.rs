//! Requests of claims, and the devices of a node that satisfy them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use api::cel::DeviceSelector;
use api::component::devices::{MAX_ALLOCATED_DEVICES, alternatives, matching_tolerations};
use api::json::fields::{entries, items, text};
use api_typed::object::ObjectKey;
use serde_json::Value;

use super::capacity::{amount, consumption};
use super::inventory::{Amounts, Device, Inventory};
use super::reasons::{CLASS_MISSING, SEARCH_LIMIT, SELECTOR_FAILED, TOO_MANY_DEVICES};
use crate::diagnosis::Reason;

/// Maximum CEL cost of one scheduling attempt. An attempt that exceeds it fails, but its results
/// stay cached, so the next attempt evaluates further devices.
const MAX_COST: u64 = 10_000_000;
/// Cost of preparing one evaluation.
const EVALUATION_COST: u64 = 200;
/// Cost of compiling one byte of an expression.
const COMPILATION_COST: u64 = 10;
/// Maximum number of expressions whose results are kept from one decision to the next.
const MAX_CACHED_EXPRESSIONS: usize = 64;

/// Request of a claim that is not allocated.
pub(super) struct Request<'a> {
    /// Index of the claim among the pod's unallocated claims.
    pub(super) claim: usize,
    /// `spec.devices` of the claim.
    pub(super) claim_spec: &'a Value,
    pub(super) name: &'a str,
    pub(super) alternatives: Vec<Alternative<'a>>,
}

/// `exactly` of a request, or an entry of its `firstAvailable`.
pub(super) struct Alternative<'a> {
    /// `REQUEST` or `REQUEST/SUBREQUEST`.
    pub(super) name: String,
    pub(super) json: &'a Value,
    pub(super) class: &'a Value,
    /// Number of devices; `None` for all that match.
    pub(super) count: Option<usize>,
}

/// Device that satisfies an alternative, unless it is in use.
pub(super) struct Match {
    pub(super) device: usize,
    /// What the share would consume of the device's capacities.
    pub(super) consumed: Amounts,
}

/// Evaluates the selectors of one decision.
pub(super) struct Matcher<'a> {
    programs: BTreeMap<&'a str, DeviceSelector>,
    /// Results by expression and device.
    selector_results: BTreeMap<String, BTreeMap<usize, bool>>,
    cost: u64,
    /// Whether a matching device was left out because it has binding conditions.
    pub(super) skipped_binding_conditions: bool,
}

// === impl Request ===

impl<'a> Request<'a> {
    /// Reads a request. Fails if the class of any alternative is missing, or if every alternative
    /// needs too many devices.
    pub(super) fn read(
        claim: usize,
        claim_spec: &'a Value,
        request: &'a Value,
        classes: &'a BTreeMap<ObjectKey, Arc<Value>>,
    ) -> Result<Self, Reason> {
        let name = text(&request["name"]);
        let mut parsed = Vec::new();
        for json in alternatives(request) {
            let class_name = text(&json["deviceClassName"]);
            let class = classes
                .get(&ObjectKey::cluster(class_name))
                .ok_or_else(|| CLASS_MISSING.violated_for(class_name))?;
            let count = if json["allocationMode"] == "All" {
                None
            } else {
                let count = json["count"].as_u64().unwrap_or(1);
                Some(usize::try_from(count).unwrap_or(usize::MAX))
            };
            let name = match json["name"].as_str() {
                Some(subrequest) => format!("{name}/{subrequest}"),
                None => name.to_owned(),
            };
            parsed.push(Alternative {
                name,
                json,
                class: Arc::as_ref(class),
                count,
            });
        }

        if parsed.iter().all(Alternative::is_too_large) {
            return Err(TOO_MANY_DEVICES.violated_for(format!("{MAX_ALLOCATED_DEVICES} per claim")));
        }
        Ok(Self {
            claim,
            claim_spec,
            name,
            alternatives: parsed,
        })
    }

    /// Whether a constraint or configuration of the claim applies to an alternative of this
    /// request.
    pub(super) fn is_in_scope_of(&self, entry: &Value, alternative: &Alternative<'_>) -> bool {
        let names = items(&entry["requests"]);
        names.is_empty()
            || names
                .iter()
                .map(text)
                .any(|name| name == self.name || name == alternative.name)
    }
}

// === impl Alternative ===

impl Alternative<'_> {
    pub(super) fn is_admin(&self) -> bool {
        self.json["adminAccess"] == true
    }

    fn is_too_large(&self) -> bool {
        self.count
            .is_some_and(|count| count > MAX_ALLOCATED_DEVICES)
    }

    fn tolerates(&self, device: &Device) -> bool {
        device.taints.iter().all(|taint| {
            matching_tolerations(&self.json["tolerations"], taint)
                .next()
                .is_some()
        })
    }

    /// Returns what a share of the device consumes; `None` if the device lacks a requested
    /// capacity.
    fn consumed(&self, device: &Device) -> Option<Amounts> {
        let requests = &self.json["capacity"]["requests"];
        for (name, requested) in entries(requests) {
            let capacity = device.qualified_entry(&device.json()["capacity"], name)?;
            if amount(requested)? > amount(&capacity["value"])? {
                return None;
            }
        }

        // A device that cannot be shared is allocated as a whole, so its capacities are not
        // tracked.
        let mut consumed = Amounts::new();
        if device.is_shareable() {
            for (limit, name, capacity) in device.capacities() {
                let requested = device.qualified_entry(requests, name).and_then(amount);
                consumed.push((limit, consumption(capacity, requested)?));
            }
        }
        Some(consumed)
    }
}

// === impl Matcher ===

impl<'a> Matcher<'a> {
    pub(super) fn new(mut selector_results: BTreeMap<String, BTreeMap<usize, bool>>) -> Self {
        if selector_results.len() > MAX_CACHED_EXPRESSIONS {
            selector_results.clear();
        }
        Self {
            programs: BTreeMap::new(),
            selector_results,
            cost: 0,
            skipped_binding_conditions: false,
        }
    }

    /// Returns the results of selectors, for the next decision.
    pub(super) fn into_results(self) -> BTreeMap<String, BTreeMap<usize, bool>> {
        self.selector_results
    }

    /// Returns the devices that satisfy an alternative. If the alternative asks for all matching
    /// devices, one unusable device makes the result empty.
    pub(super) fn matches(
        &mut self,
        alternative: &Alternative<'a>,
        inventory: &Inventory,
        devices: &[usize],
    ) -> Result<Vec<Match>, Reason> {
        let mut matches = Vec::new();
        for &index in devices {
            self.spend(1)?;
            let device = &inventory.devices[index];
            if !self.selects(alternative, index, device)? {
                continue;
            }
            let Some(consumed) = alternative.consumed(device) else {
                continue;
            };

            let has_conditions = !items(&device.json()["bindingConditions"]).is_empty();
            self.skipped_binding_conditions |= has_conditions;
            if alternative.tolerates(device) && !has_conditions {
                matches.push(Match {
                    device: index,
                    consumed,
                });
            } else if alternative.count.is_none() {
                return Ok(Vec::new());
            }
        }
        Ok(matches)
    }

    /// Returns whether a device matches all selectors. The class's selectors run first, so the
    /// request's selectors can rely on the attributes of that class.
    fn selects(
        &mut self,
        alternative: &Alternative<'a>,
        index: usize,
        device: &Device,
    ) -> Result<bool, Reason> {
        let class: &'a Value = alternative.class;
        let request: &'a Value = alternative.json;
        for selector in items(&class["spec"]["selectors"])
            .iter()
            .chain(items(&request["selectors"]))
        {
            let expression = text(&selector["cel"]["expression"]);
            self.spend(1)?;

            let cached = self
                .selector_results
                .get(expression)
                .and_then(|results| results.get(&index))
                .copied();
            let is_selected = match cached {
                Some(is_selected) => is_selected,
                None => self.evaluate(expression, index, device, &alternative.name)?,
            };
            if !is_selected {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn spend(&mut self, cost: u64) -> Result<(), Reason> {
        self.cost += cost;
        if self.cost > MAX_COST {
            Err(SEARCH_LIMIT.violated())
        } else {
            Ok(())
        }
    }

    /// Evaluates a selector for a device, and caches the compiled program and the result.
    fn evaluate(
        &mut self,
        expression: &'a str,
        index: usize,
        device: &Device,
        request: &str,
    ) -> Result<bool, Reason> {
        if !self.programs.contains_key(expression) {
            self.spend(expression.len() as u64 * COMPILATION_COST)?;
        }
        let failure =
            |cause: String| SELECTOR_FAILED.violated_for(format!("request {request}: {cause}"));
        let program = match self.programs.entry(expression) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(
                DeviceSelector::compile(expression)
                    .map_err(|error| failure(format!("CEL compile error: {error}")))?,
            ),
        };

        let id = device.id();
        let (result, cost) = program.matches(id.driver, device.json());
        self.cost += cost + EVALUATION_COST;
        let is_selected = result.map_err(|error| {
            failure(format!(
                "device {}/{}/{}: CEL runtime error: {error}",
                id.driver, id.pool, id.device
            ))
        })?;

        self.selector_results
            .entry(expression.to_owned())
            .or_default()
            .insert(index, is_selected);
        Ok(is_selected)
    }
}
