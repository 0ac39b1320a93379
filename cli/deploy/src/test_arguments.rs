//! Command lines and Apps for tests.

/// Parses flags that are separated by blanks.
pub fn try_parse<A: clap::Args>(line: &str) -> Result<A, clap::Error> {
    let command = A::augment_args(clap::Command::new("test").no_binary_name(true));
    A::from_arg_matches(&command.try_get_matches_from(line.split_whitespace())?)
}

/// Like [`try_parse`], for flags that must be valid.
pub fn parse<A: clap::Args>(line: &str) -> A {
    try_parse(line).unwrap()
}

/// Returns the options of the App `shop`.
pub fn shop() -> compose_core::Options {
    compose_core::Options {
        name: "shop".into(),
        namespace: "shop".into(),
        ..Default::default()
    }
}

/// Returns the App `shop` in its second generation.
pub fn app(spec: &api_typed::app::AppSpec, status: serde_json::Value) -> api_typed::app::App {
    let metadata = serde_json::json!({"name": "shop", "uid": "u", "generation": 2});
    let app = serde_json::json!({"metadata": metadata, "spec": spec, "status": status});
    serde_json::from_value(app).unwrap()
}
