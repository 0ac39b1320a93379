//! Tests that the GitHub workflows have no logic of their own, so that each step can be repeated on any host.

use crate::sources;

/// How the command of a step may begin. Publishing is the one step that only GitHub can do.
const COMMANDS: [&str; 5] = [
    "cargo deny ",
    ".ci/run",
    ".ci/install ",
    "cargo xtask ",
    "gh release create ",
];

/// Prefix of a command that needs root.
const AS_ROOT: &str = "sudo --preserve-env env \"PATH=$PATH\" ";

/// Returns the commands of a workflow that are not one call of [`COMMANDS`].
fn other_commands(workflow: &str) -> Vec<String> {
    let workflow: serde_json::Value = serde_saphyr::from_str(workflow).unwrap();
    let jobs = workflow["jobs"].as_object().unwrap().values();
    let commands = jobs
        .filter_map(|job| job["steps"].as_array())
        .flatten()
        .filter_map(|step| step["run"].as_str());
    let is_allowed = |command: &str| {
        COMMANDS
            .iter()
            .any(|start| command.trim_start_matches(AS_ROOT).starts_with(start))
            && !command.contains(['\n', ';', '&', '|'])
    };
    commands
        .filter(|command| !is_allowed(command))
        .map(str::to_owned)
        .collect()
}

#[test]
fn workflows_only_call_the_scripts_and_xtask() {
    for entry in std::fs::read_dir(sources::root().join(".github/workflows")).unwrap() {
        let path = entry.unwrap().path();
        assert_eq!(
            other_commands(&std::fs::read_to_string(&path).unwrap()),
            [""; 0],
            "{}",
            path.display()
        );
    }
}

#[test]
fn other_commands_are_found() {
    let workflow =
        "jobs: {a: {steps: [{run: .ci/run}, {run: cargo test}, {run: .ci/run || true}]}}";
    assert_eq!(other_commands(workflow), ["cargo test", ".ci/run || true"]);
}
