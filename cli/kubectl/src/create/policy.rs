//! Generates ResourceQuotas and PodDisruptionBudgets from flags.

use clap::Args;
use serde_json::{Value, json};

use super::generators::named_object;
use crate::error::{Result, message};
use crate::flag_values::{label_selector, number_or_name, pairs};

/// Arguments of `create quota`.
#[derive(Args, Debug)]
pub struct CreateQuotaArgs {
    /// Name of the ResourceQuota
    name: String,
    /// Limits, such as cpu=2,memory=4Gi,pods=10
    #[arg(long, value_name = "RESOURCE=QUANTITY", value_delimiter = ',')]
    hard: Vec<String>,
    /// Count only objects that match all these scopes, such as BestEffort
    #[arg(long, value_delimiter = ',')]
    scopes: Vec<String>,
}

/// Arguments of `create poddisruptionbudget`.
#[derive(Args, Debug)]
pub struct CreateDisruptionBudgetArgs {
    /// Name of the PodDisruptionBudget
    name: String,
    /// Label selector of the pods
    #[arg(long)]
    selector: String,
    /// Number or percentage of the pods that must stay available
    #[arg(long, value_name = "COUNT")]
    min_available: Option<String>,
    /// Number or percentage of the pods that may be unavailable
    #[arg(long, value_name = "COUNT")]
    max_unavailable: Option<String>,
}

// === impl CreateQuotaArgs ===

impl CreateQuotaArgs {
    /// Returns the ResourceQuota.
    pub fn object(&self) -> Result<Value> {
        let is_invalid = |pair: &&String| {
            pair.split_once('=')
                .is_none_or(|(_, amount)| amount.parse::<api::quantity::Quantity>().is_err())
        };
        if let Some(pair) = self.hard.iter().find(is_invalid) {
            return message(format!(
                "invalid argument syntax {pair}, expected <resource>=<quantity>"
            ));
        }
        let mut object = named_object("v1", "ResourceQuota", &self.name);
        object["spec"] = json!({});
        if !self.hard.is_empty() {
            object["spec"]["hard"] = pairs("limit", &self.hard)?;
        }
        if !self.scopes.is_empty() {
            object["spec"]["scopes"] = json!(self.scopes);
        }
        Ok(object)
    }
}

// === impl CreateDisruptionBudgetArgs ===

impl CreateDisruptionBudgetArgs {
    /// Returns the PodDisruptionBudget.
    pub fn object(&self) -> Result<Value> {
        let (field, count) = match (&self.min_available, &self.max_unavailable) {
            (Some(count), None) => ("minAvailable", count),
            (None, Some(count)) => ("maxUnavailable", count),
            (None, None) => {
                return message("one of min-available or max-unavailable must be specified");
            }
            _ => return message("min-available and max-unavailable cannot be both specified"),
        };
        if count
            .strip_suffix('%')
            .unwrap_or(count)
            .parse::<u32>()
            .is_err()
        {
            return message(format!(
                "invalid {field} {count:?}: use a number or a percentage"
            ));
        }
        let mut object = named_object("policy/v1", "PodDisruptionBudget", &self.name);
        object["spec"]["selector"] = label_selector(&self.selector)?;
        object["spec"][field] = number_or_name(count);
        Ok(object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_arguments::parse;

    #[test]
    fn quota_has_limits_and_scopes() {
        let quota = parse::<CreateQuotaArgs>("q --hard=cpu=1,pods=2 --scopes=BestEffort")
            .object()
            .unwrap();
        assert_eq!(
            quota["spec"],
            json!({"hard": {"cpu": "1", "pods": "2"}, "scopes": ["BestEffort"]})
        );
        parse::<CreateQuotaArgs>("q --hard=cpu=much")
            .object()
            .expect_err("no quantity");
    }

    #[test]
    fn budget_has_exactly_one_limit() {
        let budget = |flags| {
            parse::<CreateDisruptionBudgetArgs>(&format!("b --selector=a=b {flags}")).object()
        };
        let expected = json!({"minAvailable": "50%", "selector": {"matchLabels": {"a": "b"}}});
        assert_eq!(budget("--min-available=50%").unwrap()["spec"], expected);
        assert_eq!(
            budget("--max-unavailable=1").unwrap()["spec"]["maxUnavailable"],
            1
        );
        for flags in [
            "",
            "--min-available=1 --max-unavailable=1",
            "--min-available=x",
        ] {
            budget(flags).expect_err(flags);
        }
    }
}
