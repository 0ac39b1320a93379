//! Names of operating systems and architectures, as Kubernetes reports them. The names come from Go
//! (<https://go.dev/doc/install/source#environment>).

use std::env::consts::{ARCH, OS};

/// Label of a node with its architecture.
pub const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";

/// Annotation of a pod with the architectures of the nodes that can run its images, separated by commas.
pub const ARCHITECTURES: &str = "orlop.dev/architectures";

/// Returns whether a value of [`ARCHITECTURES`] names an architecture.
pub fn supports(architectures: &str, architecture: &str) -> bool {
    architectures
        .split(',')
        .any(|name| name.trim() == architecture)
}

/// Converts Rust's architecture name to Go's.
pub fn go_arch(rust: &str) -> &str {
    match rust {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

/// Returns the platform that this program was built for, such as `linux/arm64`.
pub fn of_build() -> String {
    platform(OS, ARCH)
}

fn platform(os: &str, arch: &str) -> String {
    format!(
        "{}/{}",
        if os == "macos" { "darwin" } else { os },
        go_arch(arch)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platforms_have_the_names_of_go() {
        assert_eq!(platform("linux", "aarch64"), "linux/arm64");
        assert_eq!(platform("macos", "x86_64"), "darwin/amd64");
    }
}
