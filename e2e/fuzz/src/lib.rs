//! Fuzz targets for code that parses untrusted input.
//!
//! A target fails by a panic: of the code under test, or of an assertion in the target. There are two ways to run them:
//!
//! - `cargo test -p fuzz` runs the inputs in `corpus/TARGET.tar.gz`, and some mutations of them.
//! - `cargo xtask fuzz` runs libFuzzer (`libfuzzer/`), which is guided by coverage.
//!
//! When you fix a bug, add the input that found it: `cargo xtask fuzz --only TARGET --add FILE`.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a target fails by a panic"
)]

mod compose;
mod dhcp;
mod dockerfile;
mod gateway;
mod server;
mod targets;

/// Fuzz target.
#[derive(Clone, Copy)]
pub struct Target {
    /// Name of the target and of its archive in `corpus/`.
    pub name: &'static str,
    /// Runs one input. Panics if it finds a bug.
    pub run: fn(&[u8]),
}

/// All targets.
pub const TARGETS: &[Target] = &[
    Target {
        name: "decode",
        run: targets::decode,
    },
    Target {
        name: "patch",
        run: targets::patch,
    },
    Target {
        name: "apply",
        run: targets::apply,
    },
    Target {
        name: "selector",
        run: targets::selector,
    },
    Target {
        name: "cel",
        run: targets::cel,
    },
    Target {
        name: "protobuf",
        run: targets::protobuf,
    },
    Target {
        name: "spdy",
        run: targets::spdy,
    },
    Target {
        name: "request",
        run: gateway::request,
    },
    Target {
        name: "route",
        run: gateway::route,
    },
    Target {
        name: "proxy_header",
        run: gateway::proxy_header,
    },
    Target {
        name: "annotations",
        run: gateway::annotations,
    },
    Target {
        name: "dockerfile",
        run: dockerfile::dockerfile,
    },
    Target {
        name: "compose",
        run: compose::compose,
    },
    Target {
        name: "dhcp",
        run: dhcp::dhcp,
    },
];

/// Runs one input with the target `name`.
///
/// # Panics
/// If the target does not exist or fails.
pub fn run(name: &str, input: &[u8]) {
    let target = TARGETS.iter().find(|target| target.name == name);
    (target.expect("unknown target").run)(input);
}
