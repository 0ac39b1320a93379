//! IngressAnnotations: warns about the annotations of an Ingress that Orlop does not obey, and
//! about a missing class. It also warns about restrictions of access on a Service or an
//! IngressClass. Kubernetes has no such plugin.

use annotations_core::class::{self, CLASS_ANNOTATION, Class, IS_DEFAULT, NotServed};
use annotations_core::reading::{Finding, is_service_middlewares, misplaced, read};

use super::plugin::prelude::*;
use crate::{json_scan, storage_keys};

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| {
        admission.writes(kinds::INGRESS)
            || admission.writes(kinds::SERVICE)
            || admission.writes(kinds::INGRESS_CLASS)
    },
    validate,
    ..Plugin::NO_OP
};

/// Maximum number of warnings for one Ingress.
const MAX_WARNINGS: usize = 20;

fn validate(admission: &mut Admission<'_>, object: &Value) -> PlanResult<()> {
    let annotations = &object["metadata"]["annotations"];
    let pairs = annotations.as_object().into_iter().flatten();
    let pairs = pairs.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)));

    if !admission.writes(kinds::INGRESS) {
        let is_service = admission.writes(kinds::SERVICE);
        let advice =
            "an Ingress or route that uses the object is blocked unless it has the annotation too";
        let findings = misplaced(
            pairs,
            |key, _| is_service && is_service_middlewares(key),
            advice,
        );
        admission.warnings.extend(findings.map(|finding| {
            format!(
                "{} restricts nothing on this kind: {}",
                finding.subject, finding.reason
            )
        }));
        return Ok(());
    }

    let class_name = object["spec"]["ingressClassName"].as_str();
    let classes = classes(admission.call);
    match class::dialect(class_name, annotations[CLASS_ANNOTATION].as_str(), &classes) {
        Ok(dialect) => {
            let mut findings = read(pairs, dialect).findings;
            findings.sort_by_key(|finding| !finding.blocks());
            admission
                .warnings
                .extend(findings.iter().take(MAX_WARNINGS).map(Finding::to_string));
        }
        // Without any class, Orlop's controllers do not run yet.
        Err(problem @ NotServed::MissingClass(_)) if !classes.is_empty() => {
            admission.warnings.push(problem.to_string());
        }
        Err(_) => {}
    }
    Ok(())
}

fn classes(call: &RequestContext<'_>) -> Vec<Class> {
    let names = &kinds::INGRESS_CLASS.names;
    let prefix = storage_keys::prefix(names.group, names.plural);
    let classes = call
        .state
        .snapshot
        .prefix(prefix.as_bytes())
        .map(|(_, entry)| {
            let class = entry.value();
            let text = |path: &[&str]| {
                json_scan::text(&class, path)
                    .unwrap_or_default()
                    .into_owned()
            };
            Class {
                name: text(&["metadata", "name"]),
                controller: text(&["spec", "controller"]),
                is_default: text(&["metadata", "annotations", IS_DEFAULT]) == "true",
            }
        });
    classes.collect()
}
