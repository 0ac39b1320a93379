//! Enables the features of dependencies that are used at build time: see `src/lib.rs`.

use regex_automata as _;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
