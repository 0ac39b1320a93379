//! Makes cargo compile the crate again when a file is added to `assets`. The compiler knows only the files that it read.

fn main() {
    println!("cargo::rerun-if-changed=assets");
}
