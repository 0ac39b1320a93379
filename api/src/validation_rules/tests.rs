//! Tests that validation rules give the same results and messages as in Kubernetes.

use serde_json::json;

use super::*;
use crate::schema::structural::ValidationRule;

fn check(rule: Value, spec: Value, old: Option<Value>, expected: &[&str]) {
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object",
        "x-kubernetes-validations": [rule], "properties": {
            "min": {"type": "integer"}, "max": {"type": "integer"}, "ratio": {"type": "number"},
            "names": {"type": "array", "items": {"type": "string"}}, "my-name": {"type": "string"},
            "port": {"x-kubernetes-int-or-string": true},
            "labels": {"type": "object", "additionalProperties": {"type": "string"}}}}}});
    let node = StructuralSchema::read(&schema);
    let errors = Validator::new(&node).check(
        &node,
        &json!({"spec": spec}),
        old.map(|old| json!({"spec": old})).as_ref(),
    );
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    assert_eq!(errors, expected);
}

fn accepts(rule: &str, spec: Value) {
    check(json!({"rule": rule}), spec, None, &[]);
}

#[test]
fn accepts_values_that_match_the_rule() {
    accepts(
        "self.min <= self.max && self.min + 1 > 0",
        json!({"min": 1, "max": 2}),
    );
    accepts(
        "self.ratio > 0.5 && self.ratio + 1.0 < 3.0",
        json!({"ratio": 1}),
    );
    accepts("!has(self.max) || self.max > 1", json!({}));
    accepts(
        "self.names.all(n, n.startsWith('a') && n.size() < 4)",
        json!({"names": ["a", "ab"]}),
    );
    accepts(
        "self.names.exists_one(n, n == 'a') && self.names.isSorted()",
        json!({"names": ["a", "ab"]}),
    );
    accepts("self.my__dash__name == 'x'", json!({"my-name": "x"}));
    accepts(
        "type(self.port) == int ? self.port > 10 : self.port == 'http'",
        json!({"port": 80}),
    );
    accepts(
        "self.labels.all(k, self.labels[k] != '') && 'a-b' in self.labels",
        json!({"labels": {"a-b": "c"}}),
    );
    accepts(
        "self.names.map(n, n.upperAscii()).join(',') == 'A,B'",
        json!({"names": ["a", "b"]}),
    );
    accepts(
        "isURL('https://x/') && isIP('::1') && isCIDR('10.0.0.0/8') && isQuantity('100Mi')",
        json!({}),
    );
    accepts(
        "'abc 123'.find('[0-9]+') == '123' && [1, 2].sum() == 3",
        json!({}),
    );
}

#[test]
fn reports_failed_rules_in_the_wording_of_kubernetes() {
    let rule = "self.min <= self.max";
    check(
        json!({"rule": rule}),
        json!({"min": 3, "max": 2}),
        None,
        &["spec: Invalid value: failed rule: self.min <= self.max"],
    );
    check(
        json!({"rule": rule, "message": "min is above max", "fieldPath": ".min", "reason": "FieldValueForbidden"}),
        json!({"min": 3, "max": 2}),
        None,
        &["spec.min: Forbidden: min is above max"],
    );
    check(
        json!({"rule": rule, "message": "no", "messageExpression": "'min is ' + string(self.min)"}),
        json!({"min": 3, "max": 2}),
        None,
        &["spec: Invalid value: min is 3"],
    );
    check(
        json!({"rule": rule}),
        json!({"min": 3}),
        None,
        &[
            r#"spec: Invalid value: "object": no such key: max evaluating rule: self.min <= self.max"#,
        ],
    );
}

#[test]
fn evaluates_transition_rules_only_for_updates() {
    let rule = json!({"rule": "self.min >= oldSelf.min", "message": "must grow"});
    check(rule.clone(), json!({"min": 1}), None, &[]);
    check(
        rule.clone(),
        json!({"min": 3}),
        Some(json!({"min": 2})),
        &[],
    );
    check(
        rule,
        json!({"min": 1}),
        Some(json!({"min": 2})),
        &["spec: Invalid value: must grow"],
    );
    let rule = json!({"rule": "!oldSelf.hasValue() || self.min >= oldSelf.value().min", "optionalOldSelf": true});
    check(rule.clone(), json!({"min": 1}), None, &[]);
    let failed =
        "spec: Invalid value: failed rule: !oldSelf.hasValue() || self.min >= oldSelf.value().min";
    check(rule, json!({"min": 1}), Some(json!({"min": 2})), &[failed]);
}

#[test]
fn unchanged_values_are_checked_only_by_transition_rules() {
    let spec = || json!({"min": 1});
    let old = || Some(json!({"min": 1}));
    check(json!({"rule": "self.min > 1"}), spec(), old(), &[]);
    let rule = json!({"rule": "self.min > oldSelf.min", "message": "must grow"});
    check(rule, spec(), old(), &["spec: Invalid value: must grow"]);
}

#[test]
fn rules_see_the_name_but_no_null_fields() {
    let node = StructuralSchema::read(&json!({"type": "object",
        "x-kubernetes-validations": [{"rule": "self.metadata.name == 'a' && !has(self.note) && self == self"}],
        "properties": {"metadata": {"type": "object"}, "note": {"type": "string", "nullable": true}}}));
    assert_eq!(
        Validator::new(&node).check(
            &node,
            &json!({"metadata": {"name": "a"}, "note": null}),
            None
        ),
        []
    );
}

#[test]
fn evaluates_the_rules_of_list_items_and_map_values() {
    let number =
        |rule: &str| json!({"type": "integer", "x-kubernetes-validations": [{"rule": rule}]});
    let node = StructuralSchema::read(&json!({"type": "object", "properties": {
        "list": {"type": "array", "items": number("self > 0")},
        "map": {"type": "object", "additionalProperties": number("self < 0")}}}));
    let object = json!({"list": [1, -1], "map": {"a": 1, "b": -1}});
    let errors = Validator::new(&node).check(&node, &object, None);
    assert_eq!(
        errors.iter().map(ToString::to_string).collect::<Vec<_>>(),
        [
            "list[1]: Invalid value: -1: failed rule: self > 0",
            "map[a]: Invalid value: 1: failed rule: self < 0"
        ]
    );
}

#[test]
fn reports_compile_errors() {
    let node = StructuralSchema::read(
        &json!({"type": "object", "properties": {"min": {"type": "integer"}}}),
    );
    let compile_error =
        |rule: Value| compile(&ValidationRule::read(&rule).unwrap(), &node, false).unwrap_err();
    assert_eq!(
        compile_error(json!({"rule": "self.max > 1"})),
        RuleError::Rule(
            "compilation failed: ERROR: <input>:1:5: undefined field 'max'\n | self.max > 1\n | ....^".into()
        )
    );
    assert_eq!(
        compile_error(json!({"rule": "self.min"})),
        RuleError::Rule("cel expression must evaluate to a bool".into())
    );
    assert_eq!(
        compile_error(json!({"rule": "true", "messageExpression": "self.min"})),
        RuleError::Message("messageExpression must evaluate to a string".into())
    );
}

#[test]
fn stops_nested_comprehensions_at_the_cost_limit() {
    let rule = "self.names.all(a, self.names.all(b, self.names.all(c, self.names.all(d, a + b + c + d != ''))))";
    let names: Vec<String> = (0..200).map(|number| number.to_string()).collect();
    check(
        json!({"rule": rule}),
        json!({"names": names}),
        None,
        &[&format!(
            r#"spec: Invalid value: "object": 'operation cancelled: actual cost limit exceeded': no further validation rules will be run due to call cost exceeds limit for rule: {rule}"#
        )],
    );
}

#[test]
fn items_of_a_changed_set_are_not_ratcheted() {
    let set = json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string", "minLength": 2}});
    let node = StructuralSchema::read(&json!({"type": "object", "properties": {"set": set}}));
    let old = json!({"set": ["a"]});
    let paths = |new: Value| -> Vec<String> {
        Validator::new(&node)
            .check(&node, &new, Some(&old))
            .into_iter()
            .map(|error| error.path)
            .collect()
    };
    assert!(paths(json!({"set": ["a"], "other": 1})).is_empty());
    assert_eq!(paths(json!({"set": ["a", "bb"]})), ["set[0]"]);
}
