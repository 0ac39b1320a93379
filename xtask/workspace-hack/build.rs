//! Empty build script. Without one, cargo would ignore the features of the build dependencies.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
