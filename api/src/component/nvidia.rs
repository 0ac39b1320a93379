//! The RuntimeClasses that manifests for NVIDIA's GPUs name.

/// Handlers that stand for the embedded runtime with NVIDIA's CDI devices.
pub const HANDLERS: [&str; 2] = ["nvidia", "nvidia-cdi"];

/// Returns whether pods can name a RuntimeClass that does not exist. It then has the handler of the same name.
///
/// Such a class is not stored, because Helm refuses a chart that contains an object which exists already.
pub fn is_implicit_class(name: &str) -> bool {
    HANDLERS.contains(&name)
}
