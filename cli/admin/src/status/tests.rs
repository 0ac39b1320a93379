//! Tests of the sections and both formats, with the cases in `fixtures/`.
//!
//! A case begins with `=== TITLE`. Its lines change a healthy cluster with one server and the node `a`:
//! `SOURCE: OBJECT` adds an object, `finding: FINDING` one of the server's findings, `PATH: RESPONSE` replaces a response, and `NAME! CAUSE` lets a read fail. Values are
//! YAML, in which `@-90` is the time 90 seconds ago. The expected output follows `--- SECTION`, `--- text` or `--- json`.
//! With `UPDATE_FIXTURES=1`, the test writes the actual output to the files.

use std::path::Path;

use api_typed::heartbeat::NodeHeartbeat;
use clap::{Args as _, FromArgMatches as _};
use explain_types::servers::Members;
use jiff::{SignedDuration, Timestamp};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::observation::{Cause, Observation, ReadFailure, Reading, SOURCES, ServerReadings};
use super::report::Health;
use super::{StatusArgs, fetch, sections, text};

const NOW: &str = "2026-11-21T10:00:00Z";
const HEALTHY: &str = "
members: [{id: 1, name: s1, address: '10.0.0.1:6443', role: voter, leader: true, appliedIndex: 7}]
heartbeats: [{node: a, ageMillis: 300}]
nodes: {metadata: {name: a}, status: {allocatable: {cpu: '2', memory: 24536678Ki, pods: '110'}, conditions: [READY]}}
problems: {verdict: Healthy, summary: {counts: {Node: {total: 1, ready: 1}, App: {}, Deployment: {}, Job: {}, PersistentVolumeClaim: {}, Image: {}, Service: {}, Ingress: {}}}}
finding: {verdict: Healthy, object: {kind: Component, name: scheduler}, message: runs on s1}
";

/// Returns a certificate that is valid for one year, until the first day of a month.
fn certificate(year: i32, month: u8) -> String {
    let mut params = rcgen::CertificateParams::default();
    params.not_before = rcgen::date_time_ymd(year - 1, month, 1);
    params.not_after = rcgen::date_time_ymd(year, month, 1);
    params
        .self_signed(&rcgen::KeyPair::generate().unwrap())
        .unwrap()
        .pem()
}

fn parse<T: DeserializeOwned>(yaml: &str) -> T {
    let mut text = yaml.replace("READY", "{type: Ready, status: 'True'}");
    while let Some((before, after)) = text.split_once('@') {
        let end = after.find([',', '}', ']']).unwrap();
        let time = NOW.parse::<Timestamp>().unwrap()
            + SignedDuration::from_secs(after[..end].parse().unwrap());
        text = format!("{before}\"{time}\"{}", &after[end..]);
    }
    let value: Value =
        serde_saphyr::from_str(&text).unwrap_or_else(|error| panic!("{text}: {error}"));
    serde_json::from_value(value).unwrap()
}

fn apply(observation: &mut Observation, line: &str) {
    let (name, rest) = line.split_once(' ').unwrap();
    let value: Reading<&str> = if name.ends_with('!') {
        let cause = if rest == "Forbidden" {
            Cause::Forbidden
        } else {
            Cause::Timeout
        };
        Err(ReadFailure::new(
            cause,
            format!("cannot read {}: {rest}", name.trim_end_matches('!')),
        ))
    } else {
        Ok(rest)
    };
    let server = &mut observation.server;
    match name.trim_end_matches([':', '!']) {
        "version" => server.version = value.map(str::to_owned),
        "readyz" => server.failed_checks = value.map(parse),
        "keyring" => server.keys = value.map(parse),
        "network" => server.network = value.map(parse),
        "versions" => server.versions = value.map(parse),
        "problems" => observation.problems = value.map(parse),
        "finding" => observation
            .problems
            .as_mut()
            .unwrap()
            .summary
            .as_mut()
            .unwrap()
            .findings
            .push(parse(rest)),
        "clock" => server.clock_offset = SignedDuration::from_secs(rest.parse().unwrap()),
        "members" => {
            server.members = value.map(|it| Members {
                list: parse(it),
                expected_index: 0,
            })
        }
        "heartbeats" => {
            let all = value.map(parse::<Vec<NodeHeartbeat>>);
            server.heartbeats =
                all.map(|all| all.into_iter().map(|it| (it.node.clone(), it)).collect());
        }
        name => {
            let source = *SOURCES
                .iter()
                .find(|source| source.name == name)
                .expect(name);
            let list = observation.lists.get_mut(&source).unwrap();
            match value.map(parse::<Value>) {
                Ok(mut object) => {
                    if object["data"]["status"].is_object() || object["data"]["status"].is_array() {
                        object["data"]["status"] = object["data"]["status"].to_string().into();
                    }
                    list.as_mut()
                        .unwrap()
                        .extend([fetch::entry(source, object)]);
                }
                Err(failure) => *list = Err(failure),
            }
        }
    }
}

fn observation(lines: &str) -> Observation {
    let mut observation = Observation {
        url: "https://10.0.0.1:6443".to_owned(),
        namespace: None,
        own_certificate: Some(certificate(2027, 11)),
        server: ServerReadings {
            now: NOW.parse().unwrap(),
            clock_offset: SignedDuration::ZERO,
            version: Ok("v1.37.0+orlop".to_owned()),
            failed_checks: Ok(Vec::new()),
            members: Ok(Members {
                list: Vec::new(),
                expected_index: 0,
            }),
            heartbeats: Ok(Default::default()),
            ca_bundle: Ok(certificate(9999, 1)),
            keys: Ok(Default::default()),
            network: Ok(Default::default()),
            versions: Ok(Default::default()),
        },
        problems: Ok(parse("{verdict: Healthy}")),
        lists: SOURCES
            .iter()
            .map(|source| (*source, Ok(Default::default())))
            .collect(),
    };
    for line in HEALTHY
        .lines()
        .chain(lines.lines())
        .filter(|line| !line.is_empty())
    {
        apply(&mut observation, line);
    }
    observation
}

/// Returns a case with its actual output.
fn run_case(case: &str) -> String {
    let mut parts = case.split("\n--- ");
    let input = parts.next().unwrap();
    let report = sections::report(&observation(
        input.split_once('\n').map_or("", |(_, lines)| lines),
    ));
    let mut out = format!("=== {input}\n");
    for key in parts.map(|part| part.lines().next().unwrap()) {
        let output = match key {
            "text" => text::format(&report, false),
            "json" => format!("{:#}\n", report.to_json()),
            _ => text::section(
                report.sections.iter().find(|it| it.key == key).expect(key),
                false,
            ),
        };
        out.push_str(&format!("--- {key}\n{output}"));
    }
    out
}

#[test]
fn fixtures_have_the_expected_output() {
    for file in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/status/fixtures"))
        .unwrap()
    {
        let path = file.unwrap().path();
        let expected = std::fs::read_to_string(&path).unwrap();
        let actual = expected
            .split("=== ")
            .skip(1)
            .map(run_case)
            .collect::<Vec<_>>()
            .join("\n");
        if std::env::var_os("UPDATE_FIXTURES").is_some() {
            std::fs::write(&path, &actual).unwrap();
        } else {
            assert!(
                actual == expected,
                "{} differs from the actual output:\n{actual}",
                path.display()
            );
        }
    }
}

#[test]
fn large_cluster_lists_only_the_worst_nodes() {
    let output = |healthy: usize, cordoned: usize, flags: &[&str]| {
        let node = |name: &str| {
            format!(
                "nodes: {{metadata: {{name: {name}}}}}
"
            )
        };
        let finding = |name: &str, state: &str| {
            format!(
                "finding: {{{state}, object: {{kind: Node, name: {name}}}}}
"
            )
        };
        let mut lines = node("z") + &finding("z", "verdict: Broken, reason: NotReady");
        for number in 0..healthy + cordoned {
            lines += &node(&format!("n{number}"));
            if number >= healthy {
                lines += &finding(&format!("n{number}"), "verdict: Notice, reason: Cordoned");
            }
        }

        let command = StatusArgs::augment_args(clap::Command::new("status").no_binary_name(true));
        let arguments = StatusArgs::from_arg_matches(&command.get_matches_from(flags)).unwrap();
        let report = arguments.report(&observation(&lines));
        let table = &report
            .sections
            .iter()
            .find(|named| named.key == "nodes")
            .unwrap()
            .section
            .table;
        table.iter().map(|row| row[0].clone()).collect::<Vec<_>>()
    };
    assert_eq!(output(18, 0, &[]).len(), 21);
    assert_eq!(
        output(18, 1, &[]),
        [
            "NAME",
            "z",
            "n18",
            "19 nodes are not shown; --all-nodes lists all"
        ]
    );
    assert_eq!(output(18, 1, &["--all-nodes"]).len(), 22);
    let many = output(0, 30, &[]);
    assert_eq!((many.len(), many[1].as_str()), (22, "z"));
}

#[test]
fn round_trip_times_are_in_json_but_are_no_change() {
    let report = |rtt: u32| {
        let peer = |name| {
            format!("{{peers: [{{name: {name}, path: {{type: Plain}}, mtu: 1500, rttUs: {rtt}}}]}}")
        };
        let hosts = format!(
            "[{{name: a, report: {}}}, {{name: b, report: {}}}]",
            peer("b"),
            peer("a")
        );
        sections::report(&observation(&format!("network: {{hosts: {hosts}}}")))
    };
    assert_eq!(
        report(200).to_json()["sections"]["network"]["pairs"][0]["rttMicros"],
        200
    );
    assert_eq!(report(200).steady_sections(), report(900).steady_sections());
}

#[test]
fn no_failed_read_leaves_the_cluster_healthy() {
    let exit_code = |lines: &str| sections::report(&observation(lines)).health().exit_code();
    assert_eq!(exit_code(""), 0);
    assert_eq!(exit_code("readyz: [store]\npods! Timeout"), 4);

    // Pods only fill columns of the nodes, and heartbeats a table without a quorum.
    let sources = SOURCES
        .iter()
        .map(|source| source.name)
        .filter(|name| *name != "pods");
    for name in sources.chain([
        "version", "readyz", "members", "keyring", "network", "versions", "problems",
    ]) {
        assert_eq!(exit_code(&format!("{name}! Forbidden")), 3, "{name}");
    }
    assert_eq!(Health::Progressing.exit_code(), 0);
}
