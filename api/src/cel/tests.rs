//! Tests expressions against a table of expected results, and cost estimates and limits.

use proptest::prelude::*;
use serde_json::{Value as Json, json};

use super::*;
use crate::schema::structural::StructuralSchema;

fn schema() -> Json {
    let text = || json!({"type": "string"});
    let named = json!({"type": "object", "properties": {"name": {"type": "string"}}});
    json!({"type": "object", "properties": {
        "min": {"type": "integer"},
        "none": {"type": "integer"},
        "ratio": {"type": "number"},
        "my-name": text(),
        "namespace": text(),
        "dotted.name": {"type": "integer"},
        "labels": {"type": "object", "additionalProperties": text()},
        "port": {"x-kubernetes-int-or-string": true},
        "any": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
        "names": {"type": "array", "items": text()},
        "set": {"type": "array", "x-kubernetes-list-type": "set", "items": text()},
        "items": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
            "items": named},
        "embedded": {"type": "object", "x-kubernetes-embedded-resource": true,
            "x-kubernetes-preserve-unknown-fields": true},
        "when": {"type": "string", "format": "date-time"},
        "day": {"type": "string", "format": "date"},
        "span": {"type": "string", "format": "duration"},
        "data": {"type": "string", "format": "byte"},
    }})
}

fn object() -> Json {
    json!({
        "min": 1, "ratio": 2, "my-name": "x", "namespace": "default", "dotted.name": 1, "labels": {"a-b": "c"},
        "port": 80, "any": {"x": 1}, "names": ["a", "b"], "set": ["a", "b"],
        "items": [{"name": "b"}, {"name": "a"}],
        "embedded": {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "inner"}},
        "when": "2024-05-01T10:00:00Z", "day": "2024-01-02", "span": "1m30s", "data": "aGk=",
    })
}

/// Evaluates an expression and formats the result as in the table.
fn evaluate(text: &str) -> String {
    let schema = schema();
    let object = object();
    let node = StructuralSchema::read(&schema);
    let decl_type = schema_decl_type(&node, "self", false).unwrap();
    let environment = Environment::new()
        .with("self", decl_type)
        .with("object", DeclType::plain(CelType::Dyn));
    let program = match environment.compile(text) {
        Ok(program) => program,
        Err(error) => {
            let error = error.to_string();
            let line = error.lines().next().unwrap_or_default();
            let message = line.splitn(5, ':').nth(4).unwrap_or_default();
            return format!("compile error:{message}");
        }
    };
    let variables = [
        CelValue::read(&object, Some(&node)),
        CelValue::read(&object, None),
    ];
    match program.evaluate(variables.as_slice(), PER_CALL_LIMIT).0 {
        Ok(value) => value.to_string(),
        Err(error) => format!("error: {error}"),
    }
}

#[test]
fn expressions_have_the_expected_results() {
    let mut wrong = Vec::new();
    for line in include_str!("tests/expressions.txt").lines() {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let (text, expected) = line.rsplit_once(" => ").expect("a line has an arrow");
        let found = evaluate(text);
        let fits = if expected.starts_with("compile error:") {
            found.starts_with(expected)
        } else {
            found == expected
        };
        if !fits {
            wrong.push(format!(
                "{text}\n    expected {expected}\n    found    {found}"
            ));
        }
    }
    assert!(
        wrong.is_empty(),
        "{} lines:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
}

#[test]
fn compile_errors_show_line_and_column() {
    let environment = Environment::new().with("x", DeclType::plain(CelType::Int));
    let errors = environment
        .compile("x > 1 &&\n  y == 2")
        .unwrap_err()
        .to_string();
    assert_eq!(
        errors,
        "ERROR: <input>:2:3: undeclared reference to 'y' (in container '')\n |   y == 2\n | ..^"
    );
}

#[test]
fn rejects_deeply_nested_expressions() {
    for (head, tail) in [
        ("(", ""),
        ("!", "true"),
        ("-", "1"),
        ("[", ""),
        ("{1:", ""),
        ("true ? 1 : ", "2"),
        ("a.", "b"),
        ("size(", ""),
        ("1+", "1"),
        ("true&&", "true"),
        ("a[", ""),
        ("[1].all(x, ", ""),
    ] {
        for times in [50, 98, 20_000] {
            let _ = evaluate(&(head.repeat(times) + tail));
        }
    }
    assert!(evaluate(&format!("{}1{}", "(".repeat(98), ")".repeat(98))) == "1");
    let deep = format!("{}1{}", "(".repeat(110), ")".repeat(110));
    assert!(evaluate(&deep).contains("expression recursion limit exceeded: 100"));
    let nested = format!("{}1{}", "[".repeat(90), "]".repeat(90));
    assert_eq!(evaluate(&format!("size({nested})")), "1");
}

#[test]
fn evaluation_stops_at_the_cost_limit() {
    let environment = Environment::new().with("list", DeclType::plain(CelType::Dyn));
    let program = environment
        .compile("list.all(a, list.all(b, list.all(c, a + b + c >= 0)))")
        .unwrap();
    let list = CelValue::list((0..200).map(CelValue::Int).collect());
    let (result, cost) = program.evaluate([list].as_slice(), PER_CALL_LIMIT);
    assert!(matches!(result, Err(EvalError::OverBudget)));
    assert!((PER_CALL_LIMIT..PER_CALL_LIMIT + 100).contains(&cost));
}

/// Returns the worst-case cost of an expression.
fn max_cost(schema: Json, text: &str) -> u64 {
    let decl_type = schema_decl_type(&StructuralSchema::read(&schema), "self", false).unwrap();
    Environment::new()
        .with("self", decl_type)
        .compile(text)
        .unwrap()
        .max_cost()
}

#[test]
fn estimates_equal_those_of_kubernetes() {
    // Cost per item, measured with Kubernetes' own validator.
    for (length, item) in [(16, 11), (63, 30), (253, 106), (1024, 414)] {
        let schema = json!({"type": "array", "maxItems": 100_000,
            "items": {"type": "string", "maxLength": length}});
        let cost = max_cost(schema, "self.all(x, x.contains('gpu'))");
        assert_eq!(cost / 100_000, item, "{length}");
    }
    // Without `maxLength`, a string can be as long as a request.
    let schema = json!({"type": "array", "items": {"type": "string"}});
    assert!(max_cost(schema, "self.all(x, x.contains('gpu'))") > 100 * RUNTIME_COST_BUDGET);
    let schema = json!({"type": "object", "properties": {"x": {"type": "integer"}}});
    assert_eq!(max_cost(schema.clone(), "self.x > 0"), 3);
    assert_eq!(max_cost(schema, "has(self.x) && self.x > 0"), 4);
}

#[test]
fn estimates_keep_limits_through_operations() {
    let text = json!({"type": "string", "maxLength": 10});
    let texts = json!({"type": "array", "maxItems": 10, "items": text});
    let item = json!({"type": "object", "properties": {"a": texts, "s": text}});
    // An unlimited list, so that the size of `self` does not limit anything.
    let schema = json!({"type": "array", "items": item});
    for list in [
        "(has(x.a) ? x.a : [])",
        "(x.a + x.a)",
        "x.?a.orValue([])",
        "[x].map(y, y.a)[0]",
        "[x].filter(y, true)[0].a",
        "[x].sortBy(y, y.s).first().value().a",
        "{'k': x.a}.k",
        "x.a.sort().distinct().reverse().slice(0, 2)",
        "[x.a].flatten()",
        "x.s.split('/')",
        "dyn(x.a)",
        "[x.a.min(), url(x.s).getHost()]",
    ] {
        let cost = max_cost(
            schema.clone(),
            &format!("[self[0]].all(x, {list}.all(k, k.contains('a')))"),
        );
        assert!(cost < 1000, "{list}: {cost}");
    }
    assert!(
        max_cost(
            schema,
            "type(self[0].s) == string && ip(self[0].s) == ip('::1')"
        ) < 100
    );
}

#[test]
fn elements_of_computed_lists_have_the_size_of_self_as_in_kubernetes() {
    let texts = json!({"type": "array", "maxItems": 10, "items": {"type": "string"}});
    let schema = json!({"type": "object", "properties": {"a": texts}});
    assert_eq!(
        max_cost(
            schema,
            "(has(self.a) ? self.a : []).all(k, k.contains('/'))"
        ),
        52
    );
}

proptest! {
    /// Every input gives a result or an error.
    #[test]
    fn any_input_gives_a_result(tokens in proptest::collection::vec(token(), 0..24)) {
        prop_assert!(!evaluate(&tokens.concat()).is_empty());
    }
}

fn token() -> impl Strategy<Value = &'static str> {
    proptest::sample::select(vec![
        "self",
        "object",
        ".",
        ".?",
        "min",
        "names",
        "set",
        "items",
        "(",
        ")",
        "[",
        "]",
        "[?",
        "{",
        "}",
        ",",
        ":",
        "?",
        "1",
        "2u",
        "0.5",
        "'a'",
        "b'x'",
        "true",
        "null",
        "x",
        "+",
        "-",
        "*",
        "/",
        "%",
        "<",
        ">=",
        "==",
        "!=",
        "&&",
        "||",
        "!",
        " in ",
        ".all(x, ",
        ".map(x, ",
        ".filter(x, ",
        ".transformMap(k, v, ",
        ".size()",
        ".sum()",
        ".split(",
        ".substring(",
        ".format(",
        ".findAll(",
        "url(",
        "ip(",
        "cidr(",
        "quantity(",
        "semver(",
        "duration(",
        "timestamp(",
        "optional.of(",
        ".orValue(",
        ".optMap(x, ",
        "has(",
        "type(",
        "dyn(",
        "sets.contains(",
        "\u{e9}",
        " ",
        "\\",
        "\"",
    ])
}
