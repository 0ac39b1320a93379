//! Sets `cfg(runs_clusters)`, the order of the functions, and the variables with the facts that `orlop version` prints.

use std::env;
use std::path::Path;
use std::process::Command;

// The build script of raft and the lexer of protox, in the tests of proto, use it with the same features.
use regex_automata as _;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // Whether this build has servers and agents, or only the commands of clients.
    println!("cargo::rustc-check-cfg=cfg(runs_clusters)");
    let is_linux = env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux");
    if is_linux && env::var_os("CARGO_FEATURE_CLUSTER").is_some() {
        println!("cargo::rustc-cfg=runs_clusters");
        order_functions();
    }
    println!(
        "cargo::rustc-env=ORLOP_PROFILE={}",
        profile().as_deref().unwrap_or("unknown")
    );
    println!(
        "cargo::rustc-env=ORLOP_OPT_LEVEL={}",
        env::var("OPT_LEVEL").unwrap_or_default()
    );
    println!(
        "cargo::rustc-env=ORLOP_COMMIT={}",
        commit().as_deref().unwrap_or("unknown")
    );
}

/// Makes the linker put the functions of a running node next to each other, so that it needs fewer pages of the executable
/// (docs/adr/086-function-order.md).
fn order_functions() {
    // mold and gold reject the script. With LTO it matches nothing, because it names libraries.
    let has_other_linker = env::var("CARGO_ENCODED_RUSTFLAGS")
        .is_ok_and(|flags| flags.contains("-fuse-ld") || flags.contains("--ld-path"));
    if profile().as_deref() == Some("release") && !has_other_linker {
        println!("cargo::rerun-if-changed=function-order.ld");
        println!(
            "cargo::rustc-link-arg-bins=-T{}/function-order.ld",
            env!("CARGO_MANIFEST_DIR")
        );
    }
}

/// Returns the name of the profile. Cargo's variable `PROFILE` only names the one that it inherits from.
fn profile() -> Option<String> {
    // TARGET/PROFILE/build/PACKAGE/out
    let out_dir = env::var_os("OUT_DIR")?;
    let name = Path::new(&out_dir)
        .ancestors()
        .nth(3)?
        .file_name()?
        .to_str()?;
    Some(if name == "debug" { "dev" } else { name }.to_owned())
}

/// Returns the commit of the checkout, and makes Cargo run this script again when it changes.
fn commit() -> Option<String> {
    // Without this check, sources that were unpacked in another repository would get its commit.
    if !Path::new("../.git").exists() {
        return None;
    }

    let branch = git(&["symbolic-ref", "HEAD"]).unwrap_or_else(|| "HEAD".to_owned());
    for file in ["HEAD", "logs/HEAD", &branch] {
        // Cargo would run the script on every build for a file that does not exist.
        if let Some(path) =
            git(&["rev-parse", "--git-path", file]).filter(|path| Path::new(path).exists())
        {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
