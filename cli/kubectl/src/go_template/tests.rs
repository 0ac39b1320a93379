//! Tests of Go templates.

use serde_json::json;

use super::*;

fn render(template: &str, allow_missing_keys: bool) -> Result<String, Error> {
    let object = json!({"data": {"a-b": "aGk=", "c": "eA=="}, "items": [{"n": 1}, {"n": 2}, {"n": 3}], "s": "web"});
    GoTemplate::parse(template)?.render(&object, allow_missing_keys)
}

#[test]
fn templates_are_rendered() {
    for (template, expected) in [
        (r#"{{range .items}}{{.n}}{{"\n"}}{{end}}"#, "1\n2\n3\n"),
        (
            "{{range $k, $v := .data}}{{$k}}={{$v | base64decode}}{{$.s}} {{end}}",
            "a-b=hiweb c=xweb ",
        ),
        (
            r#"{{index .data "a-b"}} {{(index .items 1).n}} {{len .items}} {{slice .s 1}}"#,
            "aGk= 2 3 eb",
        ),
        (
            "{{.no.such}} {{.items}}",
            "<no value> [map[n:1] map[n:2] map[n:3]]",
        ),
        ("a {{- /* }} */ -}} b {{- 1 -}} c {{-1}}", "ab1c -1"),
        (
            r#"{{if eq .s "db" "x"}}1{{else if and .s (gt 2 1)}}2{{else}}3{{end}}"#,
            "2",
        ),
        (
            "{{with .no}}1{{else with .s}}{{.}}{{end}}{{range .no}}1{{else}}!{{end}}",
            "web!",
        ),
        (
            "{{range .items}}{{if eq .n 1}}{{continue}}{{end}}{{.n}}{{break}}{{end}}",
            "2",
        ),
        (
            "{{$last := 0}}{{range .items}}{{$last = .n}}{{end}}{{$last}}{{range 2}}{{.}}{{end}}",
            "301",
        ),
        (
            r#"{{or .no "default"}} {{and .no (len .no)}} {{exists . "items" 5}}"#,
            "default <no value> false",
        ),
        (
            r#"{{printf "%-5s|%03d|%.1f|%q|%s|%d" .s 7 0.26 .s 1}}"#,
            r#"web  |007|0.3|"web"|%!s(int64=1)|%!d(MISSING)"#,
        ),
        (
            r#"{{define "t"}}<{{.}}>{{end}}{{template "t" .s}}{{print 1 2 "}}"}}"#,
            "<web>1 2}}",
        ),
        (
            r#"{{html "<"}}{{js "'"}}{{urlquery "a b&"}}"#,
            r"&lt;\'a+b%26",
        ),
    ] {
        assert_eq!(render(template, true).unwrap(), expected, "{template}");
    }
}

#[test]
fn mistakes_are_errors() {
    let nested = format!("{{{{{}", "(".repeat(10_000));
    for (template, expected) in [
        ("{{.no}}", "map has no entry for key \"no\""),
        ("{{.data.a-b}}", "use (index"),
        ("{{.s", "unclosed action"),
        ("{{if .s}}", "missing {{end}}"),
        ("{{upper .s}}", "function \"upper\" not defined"),
        ("{{index .items 3}}", "out of range"),
        ("{{eq .s 1}}", "incompatible types"),
        ("{{if .s}}{{$a := 1}}{{end}}{{$a}}", "undefined variable"),
        (
            r#"{{define "t"}}{{template "t"}}{{end}}{{template "t"}}"#,
            "maximum template depth",
        ),
        (nested.as_str(), "nested too deeply"),
    ] {
        let error = render(template, false).expect_err(template).to_string();
        assert!(error.contains(expected), "{error}");
    }
}
