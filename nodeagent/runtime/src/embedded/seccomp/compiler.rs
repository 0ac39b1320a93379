//! Compiles rules to seccomp filters for all programs that a kernel can run: native programs, x32
//! programs and 32-bit programs.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCondition, SeccompFilter, SeccompRule, TargetArch,
};
use serde_json::json;

use crate::shim::seccomp::{ARCHITECTURE as NATIVE, opcode};

/// Name in OCI profiles, `AUDIT_ARCH_…` and system calls of 32-bit programs.
#[cfg(target_arch = "x86_64")]
const COMPAT: Option<(&str, u32, &str)> =
    Some(("SCMP_ARCH_X86", 0x4000_0003, include_str!("i386.txt")));
#[cfg(target_arch = "aarch64")]
const COMPAT: Option<(&str, u32, &str)> =
    Some(("SCMP_ARCH_ARM", 0x4000_0028, include_str!("arm.txt")));
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const COMPAT: Option<(&str, u32, &str)> = None;

/// Bit in the number of each system call of an x32 program.
const X32_BIT: u32 = 0x4000_0000;
/// System calls with a number of their own in x32 programs, in the format of the tables of 32-bit
/// programs.
const X32_CALLS: &str = "512 rt_sigaction rt_sigreturn ioctl readv writev recvfrom sendmsg recvmsg execve ptrace rt_sigpending \
     rt_sigtimedwait rt_sigqueueinfo sigaltstack timer_create mq_notify kexec_load waitid set_robust_list \
     get_robust_list vmsplice move_pages preadv pwritev rt_tgsigqueueinfo recvmmsg sendmmsg process_vm_readv \
     process_vm_writev setsockopt getsockopt io_setup io_submit execveat preadv2 pwritev2";

/// Programs that a profile is for, besides native programs. All others are killed at their first
/// system call.
#[derive(Clone, Copy, Debug)]
pub struct Architectures {
    /// x32 programs.
    pub x32: bool,
    /// 32-bit programs.
    pub compat: bool,
}

/// System call with conditions on its arguments. Rules with the same name are alternatives.
#[derive(Clone, Debug)]
pub struct Rule {
    /// Name of the system call.
    pub syscall: String,
    /// Conditions that must all hold.
    pub conditions: Vec<SeccompCondition>,
}

/// Rules with the action for system calls that match one of them, and for all others.
#[derive(Clone, Debug)]
pub struct RuleSet {
    /// Action if a rule matches.
    pub matched: SeccompAction,
    /// Action if no rule matches.
    pub mismatched: SeccompAction,
    /// The rules. Names that an architecture does not have are ignored for it.
    pub rules: Vec<Rule>,
}

// === impl Architectures ===

impl Architectures {
    /// Returns the architectures in the `architectures` field of an OCI profile.
    pub fn from_names(names: &[String]) -> Architectures {
        let has = |name: &str| names.iter().any(|known| known == name);
        Architectures {
            x32: has("SCMP_ARCH_X32"),
            compat: COMPAT.is_some_and(|(name, ..)| has(name)),
        }
    }
}

/// Error of compiling rules.
#[derive(Debug, thiserror::Error)]
pub enum CompileError {
    /// seccompiler rejects the rules or the architecture.
    #[error(transparent)]
    Backend(seccompiler::BackendError),
    /// seccompiler's output has an unexpected form.
    #[error("the program does not begin with an architecture check")]
    NoArchitectureCheck,
    /// The filter has too many instructions.
    #[error("{0} instructions; the kernel allows {MAX_INSTRUCTIONS}")]
    TooLong(usize),
}

// === impl RuleSet ===

impl RuleSet {
    /// Compiles the rules to one filter per kind of program. Each filter allows the programs of the
    /// others.
    ///
    /// # Errors
    /// If seccompiler rejects the rules, or a filter is too long for the kernel.
    pub fn compile(&self, architectures: Architectures) -> Result<Vec<Vec<u8>>, CompileError> {
        let compat = if architectures.compat { COMPAT } else { None };
        let native = self.program(|name| {
            let Some(number) = native_number(name) else {
                return Vec::new();
            };
            let mut numbers = vec![number];
            if cfg!(target_arch = "x86_64") && architectures.x32 {
                numbers.push(X32_BIT | table_number(X32_CALLS, name).unwrap_or(number));
            }
            numbers
        })?;

        // The native filter leaves 32-bit programs to the second filter, and kills other programs.
        let mut check = vec![load(ARCHITECTURE)];
        match compat {
            None => check.extend([jump_if_equal(NATIVE, 1, 0), return_action(KILL_PROCESS)]),
            Some((_, compat, _)) => check.extend([
                jump_if_equal(NATIVE, 3, 0),
                jump_if_equal(compat, 1, 0),
                return_action(KILL_PROCESS),
                return_action(ALLOW),
            ]),
        }
        let mut filters = vec![with_check(&check, &native)?];

        if let Some((_, architecture, table)) = compat {
            let program = self.program(|name| table_number(table, name).into_iter().collect())?;
            let check = [
                load(ARCHITECTURE),
                jump_if_equal(architecture, 1, 0),
                return_action(ALLOW),
            ];
            filters.push(with_check(&check, &program)?);
        }
        Ok(filters)
    }

    fn program(&self, numbers: impl Fn(&str) -> Vec<u32>) -> Result<BpfProgram, CompileError> {
        // `None` means that the system call matches whatever its arguments are.
        let mut by_number: BTreeMap<i64, Option<Vec<SeccompRule>>> = BTreeMap::new();
        for rule in &self.rules {
            for number in numbers(&rule.syscall) {
                let alternatives = by_number
                    .entry(i64::from(number))
                    .or_insert_with(|| Some(Vec::new()));
                if rule.conditions.is_empty() {
                    *alternatives = None;
                } else if let Some(list) = alternatives {
                    list.push(
                        SeccompRule::new(rule.conditions.clone()).map_err(CompileError::Backend)?,
                    );
                }
            }
        }

        let rules = by_number
            .into_iter()
            .map(|(number, rules)| (number, rules.unwrap_or_default()))
            .collect();
        let filter = SeccompFilter::new(
            rules,
            self.mismatched.clone(),
            self.matched.clone(),
            target_arch()?,
        );
        filter
            .and_then(TryInto::try_into)
            .map_err(CompileError::Backend)
    }
}

/// Number of instructions with which seccompiler's programs check the architecture.
const CHECK_LENGTH: usize = 3;
/// Maximum number of instructions of a filter (`BPF_MAXINSNS`).
const MAX_INSTRUCTIONS: usize = 4096;

/// Replaces the architecture check of a program.
fn with_check(check: &[[u8; 8]], program: &BpfProgram) -> Result<Vec<u8>, CompileError> {
    let original_check: Vec<[u8; 8]> = program
        .iter()
        .take(CHECK_LENGTH)
        .map(|i| instruction(i.code, i.jt, i.jf, i.k))
        .collect();
    if original_check
        != [
            load(ARCHITECTURE),
            jump_if_equal(NATIVE, 1, 0),
            return_action(KILL_PROCESS),
        ]
    {
        return Err(CompileError::NoArchitectureCheck);
    }

    let rest = program
        .iter()
        .skip(CHECK_LENGTH)
        .map(|i| instruction(i.code, i.jt, i.jf, i.k));
    let instructions: Vec<[u8; 8]> = check.iter().copied().chain(rest).collect();
    if instructions.len() > MAX_INSTRUCTIONS {
        return Err(CompileError::TooLong(instructions.len()));
    }
    Ok(instructions.concat())
}

/// Offset of the system call's number in `struct seccomp_data`.
pub const NUMBER: u32 = 0;
/// Offset of the architecture in `struct seccomp_data`.
const ARCHITECTURE: u32 = 4;
const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;
const KILL_PROCESS: u32 = libc::SECCOMP_RET_KILL_PROCESS;

fn instruction(code: u16, jt: u8, jf: u8, k: u32) -> [u8; 8] {
    let [c0, c1] = code.to_le_bytes();
    let [k0, k1, k2, k3] = k.to_le_bytes();
    [c0, c1, jt, jf, k0, k1, k2, k3]
}

fn load(offset: u32) -> [u8; 8] {
    instruction(opcode::LOAD_WORD, 0, 0, offset)
}

fn jump_if_equal(value: u32, then: u8, otherwise: u8) -> [u8; 8] {
    instruction(opcode::JUMP_IF_EQUAL, then, otherwise, value)
}

fn return_action(action: u32) -> [u8; 8] {
    instruction(opcode::RETURN, 0, 0, action)
}

/// Returns a filter that answers ENOSYS to clone3 and to system calls newer than the profile, so
/// that programs use their fallback.
pub fn unknown_syscalls_filter() -> Vec<u8> {
    const NEWEST_KNOWN: u32 = 462;
    // From here on, x32 programs and 32-bit ARM programs have system calls of their own.
    const OTHER_RANGES: u32 = 512;

    let and = |mask| instruction(opcode::AND, 0, 0, mask);
    let jump_if_greater_or_equal = |value, then, otherwise| {
        instruction(opcode::JUMP_IF_GREATER_OR_EQUAL, then, otherwise, value)
    };
    [
        load(NUMBER),
        and(!X32_BIT),
        jump_if_equal(libc::SYS_clone3 as u32, 3, 0),
        jump_if_greater_or_equal(OTHER_RANGES, 1, 0),
        jump_if_greater_or_equal(NEWEST_KNOWN + 1, 1, 0),
        return_action(ALLOW),
        return_action(libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
    ]
    .concat()
}

fn target_arch() -> Result<TargetArch, CompileError> {
    std::env::consts::ARCH
        .try_into()
        .map_err(CompileError::Backend)
}

/// Returns the number of a system call of the host's architecture.
pub fn native_number(name: &str) -> Option<u32> {
    static KNOWN: Mutex<Option<HashMap<String, Option<u32>>>> = Mutex::new(None);
    let mut cache = KNOWN.lock();
    let cache = cache.get_or_insert_default();
    if let Some(number) = cache.get(name) {
        return *number;
    }

    // seccompiler knows the numbers, but only shows them in a program: after the architecture
    // check, it loads the number and compares it.
    let rule = json!({"main": {"mismatch_action": "allow", "match_action": "log", "filter": [{"syscall": name}]}});
    let programs = target_arch()
        .ok()
        .and_then(|arch| seccompiler::compile_from_json(rule.to_string().as_bytes(), arch).ok());
    let number =
        programs.and_then(|mut programs| Some(programs.remove("main")?.get(CHECK_LENGTH + 1)?.k));
    cache.insert(name.to_owned(), number);
    number
}

/// Looks up a system call in a table. Each line is a number, followed by the names of the calls
/// that are numbered consecutively from there.
fn table_number(table: &str, name: &str) -> Option<u32> {
    table
        .lines()
        .filter(|line| !line.starts_with('#'))
        .find_map(|line| {
            let (first, names) = line.split_once(' ')?;
            let position = names.split_whitespace().position(|known| known == name)?;
            Some(first.parse::<u32>().ok()? + position as u32)
        })
}

/// Whether any supported architecture has this system call.
#[cfg(test)]
pub fn is_known(name: &str) -> bool {
    let tables = [include_str!("i386.txt"), include_str!("arm.txt")];
    native_number(name).is_some()
        || tables
            .iter()
            .any(|table| table_number(table, name).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_call_numbers() {
        assert_eq!(native_number("close"), Some(libc::SYS_close as u32));
        assert_eq!(native_number("no_such_call"), None);
        assert_eq!(table_number(include_str!("i386.txt"), "getpid"), Some(20));
        assert_eq!(table_number(include_str!("i386.txt"), "mseal"), Some(462));
        assert_eq!(
            table_number(include_str!("arm.txt"), "set_tls"),
            Some(0x000f_0005)
        );
        assert_eq!(table_number(X32_CALLS, "pwritev2"), Some(547));
    }
}
