//! Makes the kernel kill pods before Orlop's own processes when the host runs out of memory.

use std::io;

const FILE: &str = "/proc/self/oom_score_adj";
/// The kubelet's value. Containers have -997 or more. With -1000, a gateway above its memory limit could not be killed.
const ADJUSTMENT: i32 = -999;

/// Lowers `oom_score_adj` of this process. Shims and the gateway inherit it; containers get their own.
///
/// # Errors
/// Without CAP_SYS_RESOURCE, which root does not have in every container.
pub fn lower() -> io::Result<()> {
    std::fs::write(FILE, ADJUSTMENT.to_string())
}

/// Calls [`lower`], and logs a warning if that fails.
pub fn lower_or_warn() {
    if let Err(error) = lower() {
        tracing::warn!(
            %error,
            "cannot lower oom_score_adj, so the kernel may kill Orlop before a Guaranteed pod when memory runs out; \
             run it with CAP_SYS_RESOURCE"
        );
    }
}
