//! Converts the values of flags to fields of objects.

use api::selector::{LabelSelector, SelectorOperator};
use serde_json::{Map, Value, json};

use super::error::{Error, Result, message};

/// Returns an IntOrString.
pub fn number_or_name(text: &str) -> Value {
    text.parse::<i32>()
        .map_or_else(|_| json!(text), |number| json!(number))
}

/// Returns a map from `KEY=VALUE` pairs. `noun` names a pair in errors.
pub fn pairs(noun: &str, texts: &[String]) -> Result<Value> {
    let entries = texts.iter().map(|text| match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), json!(value))),
        _ => message(format!("invalid {noun} \"{text}\": expected KEY=VALUE")),
    });
    entries
        .collect::<Result<Map<String, Value>>>()
        .map(Value::Object)
}

/// Parses a label selector. An empty one selects everything.
pub fn parse_selector(text: &str) -> Result<LabelSelector> {
    LabelSelector::parse(text).map_err(|error| Error::Message(error.to_string()))
}

/// Returns a LabelSelector object from the text of a selector.
pub fn label_selector(text: &str) -> Result<Value> {
    let parsed = parse_selector(text)?;
    let mut selector = json!({});
    let mut expressions = Vec::new();
    for requirement in parsed.requirements() {
        let key = requirement.key.as_str();
        let values = requirement.values.as_slice();
        let operator: &str = requirement.operator.into();
        match (requirement.operator, values) {
            (SelectorOperator::In, [value]) if selector["matchLabels"][key].is_null() => {
                selector["matchLabels"][key] = json!(value);
            }
            (SelectorOperator::In | SelectorOperator::NotIn, _) => {
                expressions.push(json!({"key": key, "operator": operator, "values": values}));
            }
            (SelectorOperator::Exists | SelectorOperator::DoesNotExist, _) => {
                expressions.push(json!({"key": key, "operator": operator}));
            }
            _ => {
                return message(format!(
                    "invalid selector \"{text}\": objects cannot contain < or >"
                ));
            }
        }
    }
    if !expressions.is_empty() {
        selector["matchExpressions"] = Value::Array(expressions);
    }
    Ok(selector)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_become_labels_and_expressions() {
        let expected = json!({"matchLabels": {"a": "b"}, "matchExpressions": [{"key": "c", "operator": "DoesNotExist"}]});
        assert_eq!(label_selector("a=b,!c").unwrap(), expected);
        label_selector("a>1").expect_err("no such operator");
    }
}
