//! Seccomp filters. The agent compiles them, the shim installs them.

mod compiler;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use atomic_file::{Access, Durability};
use seccompiler::{BackendError, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition};
use serde::Deserialize;
use sha2::{Digest, Sha256};

use compiler::{Architectures, CompileError, Rule, RuleSet, unknown_syscalls_filter};

/// System calls that the default profile allows, on all architectures that have them. Lines `cap
/// NAME: …` apply only with that capability.
const DEFAULT_PROFILE: &str = include_str!("seccomp_default.txt");

/// Error of creating a filter.
#[derive(Debug, thiserror::Error)]
pub enum SeccompError {
    /// The profile is missing or invalid.
    #[error("seccomp profile {path}: {cause}")]
    Profile {
        /// Path of the profile.
        path: PathBuf,
        /// Cause.
        cause: ProfileError,
    },
    /// The filter does not compile.
    #[error("cannot compile the seccomp filter: {0}")]
    Compile(#[from] CompileError),
    /// The compiled filter cannot be saved.
    #[error("cannot save the seccomp filter: {0}")]
    Io(#[from] io::Error),
}

/// Error of reading a `localhostProfile`.
#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    /// The file cannot be read.
    #[error(transparent)]
    Read(io::Error),
    /// The file is not a profile in JSON format.
    #[error(transparent)]
    Syntax(serde_json::Error),
    /// A condition has an unknown operator.
    #[error("unknown operator {0:?}")]
    Operator(String),
    /// A condition names an argument that no system call has.
    #[error(transparent)]
    Condition(BackendError),
    /// An action is unknown, or needs a listener.
    #[error("unsupported action {0:?}")]
    Action(String),
}

/// Compiles the default profile for these capabilities into `dir`. Returns the filter files; they
/// are reused.
///
/// # Errors
/// If a filter cannot be compiled or saved.
pub fn runtime_default(dir: &Path, capabilities: u64) -> Result<Vec<PathBuf>, SeccompError> {
    // The hash in the file name invalidates cached filters when the profile changes.
    let version = hex::encode(&Sha256::digest(DEFAULT_PROFILE)[..4]);
    let name = |part: &str| dir.join(format!("default-{version}-{capabilities:x}-{part}.bpf"));
    // The native filter is written last, so all filters exist if it does.
    let native = name("native");
    let compat = name("32-bit");
    let unknown = dir.join(format!("unknown-{version}.bpf"));

    if !native.exists() {
        fs::create_dir_all(dir)?;
        let rules = RuleSet {
            matched: SeccompAction::Allow,
            mismatched: SeccompAction::Errno(libc::EPERM as u32),
            rules: rules(capabilities)?,
        };
        let filters = rules.compile(Architectures {
            x32: true,
            compat: true,
        })?;
        atomic_file::write(
            &unknown,
            &unknown_syscalls_filter(),
            Access::Umask,
            Durability::Synced,
        )?;
        for (path, filter) in [&native, &compat].into_iter().zip(&filters).rev() {
            atomic_file::write(path, filter, Access::Umask, Durability::Synced)?;
        }
    }

    let mut files = vec![native];
    // Some architectures have no 32-bit programs.
    if compat.exists() {
        files.push(compat);
    }
    // seccomp cannot inspect the flags of clone3, because they are behind a pointer. So only
    // processes that may create namespaces anyway (CAP_SYS_ADMIN) may call it.
    if capabilities & SYS_ADMIN == 0 {
        files.push(unknown);
    }
    Ok(files)
}

/// Compiles a `localhostProfile` in the OCI JSON format. Returns the filter files.
///
/// # Errors
/// If the profile is unreadable or invalid, or a filter cannot be compiled or saved.
pub fn from_profile(dir: &Path, profile: &Path, id: &str) -> Result<Vec<PathBuf>, SeccompError> {
    let invalid = |cause| SeccompError::Profile {
        path: profile.to_owned(),
        cause,
    };
    let text = fs::read(profile)
        .map_err(ProfileError::Read)
        .map_err(invalid)?;
    let parsed: Profile = serde_json::from_slice(&text)
        .map_err(ProfileError::Syntax)
        .map_err(invalid)?;

    fs::create_dir_all(dir)?;
    let architectures = Architectures::from_names(&parsed.architectures);
    let mut files = Vec::new();
    for rules in parsed.rule_sets().map_err(invalid)? {
        for filter in rules.compile(architectures)? {
            let path = dir.join(format!("{id}-{}.bpf", files.len()));
            atomic_file::write(&path, &filter, Access::Umask, Durability::Unsynced)?;
            files.push(path);
        }
    }
    Ok(files)
}

/// Flags of clone that create namespaces.
const NAMESPACE_FLAGS: u64 = 0x7e02_0000;

/// CAP_SYS_ADMIN in a capability mask.
const SYS_ADMIN: u64 = 1 << 21;

/// Returns the system calls that the default profile allows with these capabilities.
fn rules(capabilities: u64) -> Result<Vec<Rule>, SeccompError> {
    let mut rules = Vec::new();
    for line in DEFAULT_PROFILE
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let (applies, calls) = match line
            .strip_prefix("cap ")
            .and_then(|line| line.split_once(':'))
        {
            None => (true, line),
            Some((name, calls)) => (
                super::oci_spec::capability(name).is_some_and(|n| capabilities & (1 << n) != 0),
                calls,
            ),
        };
        if applies {
            rules.extend(calls.split_whitespace().map(|call| Rule {
                syscall: call.to_owned(),
                conditions: Vec::new(),
            }));
        }
    }

    // The remaining calls are allowed only with certain values of their first argument.
    let mut allow_if = |call: &str, conditions: &[(SeccompCmpOp, u64)]| {
        let conditions = conditions
            .iter()
            .map(|(op, value)| condition(0, op.clone(), *value));
        let conditions = conditions
            .collect::<Result<_, _>>()
            .map_err(CompileError::Backend)?;
        rules.push(Rule {
            syscall: call.to_owned(),
            conditions,
        });
        Ok::<_, SeccompError>(())
    };
    if capabilities & SYS_ADMIN == 0 {
        allow_if("clone", &[(SeccompCmpOp::MaskedEq(NAMESPACE_FLAGS), 0)])?;
    }
    // These are PER_LINUX and PER_LINUX32, both also with UNAME26, and the query for the current
    // personality.
    for personality in [0, 0x8, 0x20000, 0x20008, 0xffff_ffff_u64] {
        allow_if("personality", &[(SeccompCmpOp::Eq, personality)])?;
    }

    // All socket families except AF_VSOCK, which reaches the hypervisor, and AF_ALG, a frequent
    // source of kernel bugs. 32-bit x86 programs may also use socketcall, whose arguments seccomp
    // cannot inspect.
    let vsock = libc::AF_VSOCK as u64;
    let alg = libc::AF_ALG as u64;
    allow_if(
        "socket",
        &[(SeccompCmpOp::Ne, vsock), (SeccompCmpOp::Ne, alg)],
    )?;
    Ok(rules)
}

/// Compares the lower 32 bits of an argument.
fn condition(index: u8, op: SeccompCmpOp, value: u64) -> Result<SeccompCondition, BackendError> {
    SeccompCondition::new(index, SeccompCmpArgLen::Dword, op, value)
}

/// Seccomp profile of `localhostProfile`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Profile {
    default_action: String,
    #[serde(default)]
    architectures: Vec<String>,
    default_errno_ret: Option<u32>,
    #[serde(default)]
    syscalls: Vec<ProfileRule>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProfileRule {
    #[serde(default)]
    names: Vec<String>,
    action: String,
    errno_ret: Option<u32>,
    #[serde(default)]
    args: Vec<ProfileArg>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProfileArg {
    index: u8,
    value: u64,
    #[serde(default)]
    value_two: u64,
    op: String,
}

// === impl Profile ===

impl Profile {
    /// Converts the profile to rules for the default action, with the allowed system calls, and
    /// rules for each other action. The kernel applies the strictest result.
    fn rule_sets(&self) -> Result<Vec<RuleSet>, ProfileError> {
        let default = action(&self.default_action, self.default_errno_ret)?;
        let mut by_action: BTreeMap<u32, (SeccompAction, Vec<Rule>)> = BTreeMap::new();
        for rule in &self.syscalls {
            let action = action(&rule.action, rule.errno_ret)?;
            let conditions = rule
                .args
                .iter()
                .map(ProfileArg::condition)
                .collect::<Result<Vec<_>, _>>()?;
            let (_, rules) = by_action
                .entry(action.clone().into())
                .or_insert_with(|| (action, Vec::new()));
            rules.extend(rule.names.iter().map(|name| Rule {
                syscall: name.clone(),
                conditions: conditions.clone(),
            }));
        }

        let allowed = by_action
            .remove(&SeccompAction::Allow.into())
            .map(|(_, rules)| rules)
            .unwrap_or_default();
        let mut sets = Vec::new();
        if default != SeccompAction::Allow {
            sets.push(RuleSet {
                matched: SeccompAction::Allow,
                mismatched: default.clone(),
                rules: allowed,
            });
        }
        for (action, rules) in by_action
            .into_values()
            .filter(|(action, _)| *action != default)
        {
            sets.push(RuleSet {
                matched: action,
                mismatched: SeccompAction::Allow,
                rules,
            });
        }
        Ok(sets)
    }
}

impl ProfileArg {
    fn condition(&self) -> Result<SeccompCondition, ProfileError> {
        let (op, value) = match self.op.as_str() {
            "SCMP_CMP_EQ" => (SeccompCmpOp::Eq, self.value),
            "SCMP_CMP_NE" => (SeccompCmpOp::Ne, self.value),
            "SCMP_CMP_LT" => (SeccompCmpOp::Lt, self.value),
            "SCMP_CMP_LE" => (SeccompCmpOp::Le, self.value),
            "SCMP_CMP_GT" => (SeccompCmpOp::Gt, self.value),
            "SCMP_CMP_GE" => (SeccompCmpOp::Ge, self.value),
            "SCMP_CMP_MASKED_EQ" => (SeccompCmpOp::MaskedEq(self.value), self.value_two),
            other => return Err(ProfileError::Operator(other.to_owned())),
        };
        SeccompCondition::new(self.index, SeccompCmpArgLen::Qword, op, value)
            .map_err(ProfileError::Condition)
    }
}

fn action(name: &str, errno: Option<u32>) -> Result<SeccompAction, ProfileError> {
    Ok(match name {
        "SCMP_ACT_ALLOW" => SeccompAction::Allow,
        "SCMP_ACT_LOG" => SeccompAction::Log,
        "SCMP_ACT_ERRNO" => SeccompAction::Errno(errno.unwrap_or(libc::EPERM as u32)),
        "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" => SeccompAction::KillThread,
        "SCMP_ACT_KILL_PROCESS" => SeccompAction::KillProcess,
        "SCMP_ACT_TRAP" => SeccompAction::Trap,
        "SCMP_ACT_TRACE" => SeccompAction::Trace(errno.unwrap_or(0)),
        other => return Err(ProfileError::Action(other.to_owned())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shim::seccomp::{Call, action_of};

    #[test]
    fn default_profile_has_only_known_syscalls() {
        for rule in rules(u64::MAX).unwrap().iter().chain(&rules(0).unwrap()) {
            assert!(compiler::is_known(&rule.syscall), "{}", rule.syscall);
        }
    }

    fn load(files: &[PathBuf]) -> Vec<Vec<u8>> {
        files.iter().map(|file| fs::read(file).unwrap()).collect()
    }

    /// Checks the result of a system call with the default profile: 0 if it is allowed, otherwise
    /// its errno.
    #[cfg(target_arch = "x86_64")]
    fn check(capabilities: u64, architecture: u32, number: u32, argument: u64, errno: i32) {
        let dir = tempfile::tempdir().unwrap();
        let filters = load(&runtime_default(dir.path(), capabilities).unwrap());
        let action = action_of(
            &filters,
            &Call {
                architecture,
                number,
                arguments: [argument, 0, 0, 0, 0, 0],
            },
        );
        let expected = if errno == 0 {
            libc::SECCOMP_RET_ALLOW
        } else {
            libc::SECCOMP_RET_ERRNO | errno as u32
        };
        assert_eq!(action, expected, "{architecture:#x} {number} {argument:#x}");
    }

    #[test]
    #[cfg(target_arch = "x86_64")]
    fn default_profile_covers_all_kinds_of_programs() {
        const X86_64: u32 = 0xc000_003e;
        const I386: u32 = 0x4000_0003;
        const X32: u32 = 0x4000_0000;
        let new_user_namespace = libc::CLONE_NEWUSER as u64;
        for (architecture, getpid, clone, mount, keyctl, clone3) in [
            (X86_64, 39, 56, 165, 250, 435),
            (X86_64, X32 | 39, X32 | 56, X32 | 165, X32 | 250, X32 | 435),
            (I386, 20, 120, 21, 288, 435),
        ] {
            check(0, architecture, getpid, 0, 0);
            check(0, architecture, clone, libc::SIGCHLD as u64, 0);
            check(0, architecture, clone, new_user_namespace, libc::EPERM);
            check(SYS_ADMIN, architecture, clone, new_user_namespace, 0);
            check(0, architecture, mount, 0, libc::EPERM);
            check(SYS_ADMIN, architecture, mount, 0, 0);
            check(u64::MAX, architecture, keyctl, 0, libc::EPERM);
            check(0, architecture, clone3, 0, libc::ENOSYS);
        }
        // execve of x32 programs has a number of its own.
        check(0, X86_64, X32 | 520, 0, 0);
        for family in [libc::AF_VSOCK, libc::AF_ALG] {
            check(
                0,
                X86_64,
                libc::SYS_socket as u32,
                family as u64,
                libc::EPERM,
            );
        }
        check(0, X86_64, libc::SYS_socket as u32, libc::AF_INET6 as u64, 0);
        check(0, X86_64, 463, 0, libc::ENOSYS);
        let dir = tempfile::tempdir().unwrap();
        let filters = load(&runtime_default(dir.path(), 0).unwrap());
        let ia64 = Call {
            architecture: 0xc000_0032,
            number: 0,
            arguments: [0; 6],
        };
        assert_eq!(action_of(&filters, &ia64), libc::SECCOMP_RET_KILL_PROCESS);
    }

    #[test]
    fn localhost_profile_applies_each_action() {
        let dir = tempfile::tempdir().unwrap();
        let profile = dir.path().join("p.json");
        let text = r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[
            {"names":["mkdirat","no_such_call"],"action":"SCMP_ACT_ERRNO","errnoRet":13},
            {"names":["reboot"],"action":"SCMP_ACT_KILL_PROCESS"}]}"#;
        fs::write(&profile, text).unwrap();
        let filters = load(&from_profile(dir.path(), &profile, "x").unwrap());
        for (call, action) in [
            (libc::SYS_mkdirat, libc::SECCOMP_RET_ERRNO | 13),
            (libc::SYS_reboot, libc::SECCOMP_RET_KILL_PROCESS),
            (libc::SYS_read, libc::SECCOMP_RET_ALLOW),
        ] {
            assert_eq!(
                action_of(&filters, &Call::native(call, 0)),
                action,
                "{call}"
            );
        }
        fs::write(&profile, r#"{"defaultAction":"SCMP_ACT_NOTIFY"}"#).unwrap();
        assert!(from_profile(dir.path(), &profile, "x").is_err());
    }
}
