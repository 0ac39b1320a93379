//! Replaces the dependency of libcontainer that checkpoints containers (`[patch.crates-io]` in the workspace's
//! `Cargo.toml`).
//!
//! Orlop does not checkpoint containers. The original needs a second version of protobuf and its code generator, which
//! take longer to build than libcontainer. This crate has the functions that libcontainer calls, and the first of them
//! always fails.

use std::os::fd::RawFd;

/// CRIU cannot be used.
#[derive(Debug)]
pub struct Unsupported;

impl std::fmt::Display for Unsupported {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("checkpoints are not supported")
    }
}

/// Cgroups in checkpoints.
#[derive(Clone)]
pub enum CgMode {
    /// Default of CRIU.
    DEFAULT,
}

/// Client of CRIU.
pub struct Criu(());

/// Setters do nothing.
macro_rules! setters {
    ($($name:ident($($kind:ty),*))*) => {$(
        #[doc = "Does nothing."]
        pub fn $name(&mut self, $(_: $kind),*) {}
    )*};
}

impl Criu {
    /// Returns an error: checkpoints are not supported.
    pub fn new() -> Result<Self, Unsupported> {
        Err(Unsupported)
    }

    /// Returns an error.
    pub fn get_criu_version(&mut self) -> Result<u32, Unsupported> {
        Err(Unsupported)
    }

    /// Returns an error.
    pub fn dump(&mut self) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    setters! {
        add_external(String)
        cgroups_mode(CgMode)
        set_ext_unix_sk(bool)
        set_external_mount(String, String)
        set_file_locks(bool)
        set_images_dir_fd(RawFd)
        set_leave_running(bool)
        set_link_remap(bool)
        set_log_file(String)
        set_log_level(i32)
        set_manage_cgroups(bool)
        set_orphan_pts_master(bool)
        set_pid(i32)
        set_root(String)
        set_shell_job(bool)
        set_tcp_established(bool)
        set_work_dir_fd(RawFd)
    }
}

/// Returns the name of an external namespace in a checkpoint.
pub fn criu_ns_to_key(name: &str) -> String {
    name.to_owned()
}
