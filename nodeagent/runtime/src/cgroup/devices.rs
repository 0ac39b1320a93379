//! Device filter: which devices the processes of a container may open or create.
//!
//! cgroup v1 has files for the rules. On cgroup v2, a BPF program decides; see
//! <https://docs.kernel.org/admin-guide/cgroup-v2.html#device-controller> and bpf(2).

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use cri::Device;

use super::{CgroupError, CgroupManager, CgroupVersion, tree};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeviceType {
    Block,
    Char,
}

/// Allows access to devices. `None` stands for all numbers.
#[derive(Clone, Copy)]
struct DeviceRule {
    kind: DeviceType,
    major: Option<i32>,
    minor: Option<i32>,
    access: i32,
}

/// Access bits of the kernel's `struct bpf_cgroup_dev_ctx`.
const MKNOD: i32 = 1;
const READ: i32 = 2;
const WRITE: i32 = 4;
const ALL: i32 = MKNOD | READ | WRITE;
const LETTERS: [(i32, &str); 3] = [(READ, "r"), (WRITE, "w"), (MKNOD, "m")];

/// Device types of the kernel's `struct bpf_cgroup_dev_ctx`.
const BPF_DEVCG_DEV_BLOCK: i32 = 1;
const BPF_DEVCG_DEV_CHAR: i32 = 2;

const fn char_device(major: i32, minor: i32) -> DeviceRule {
    DeviceRule {
        kind: DeviceType::Char,
        major: Some(major),
        minor: Some(minor),
        access: ALL,
    }
}

/// Rules of unprivileged containers, the same as in runc: they may create any device node, but use
/// only the default devices.
const RULES: [DeviceRule; 11] = [
    DeviceRule {
        kind: DeviceType::Char,
        major: None,
        minor: None,
        access: MKNOD,
    },
    DeviceRule {
        kind: DeviceType::Block,
        major: None,
        minor: None,
        access: MKNOD,
    },
    char_device(1, 3),    // null
    char_device(1, 5),    // zero
    char_device(1, 7),    // full
    char_device(1, 8),    // random
    char_device(1, 9),    // urandom
    char_device(5, 0),    // tty
    char_device(5, 2),    // ptmx
    char_device(10, 200), // net/tun
    DeviceRule {
        kind: DeviceType::Char,
        major: Some(136),
        minor: None,
        access: ALL,
    }, // pts/*
];

impl DeviceRule {
    fn from_device(device: &Device) -> io::Result<Self> {
        let path = device.host_path.display();
        let file = device
            .host_path
            .metadata()
            .map_err(|error| io::Error::other(format!("{path}: {error}")))?;
        let kind = match file.file_type() {
            kind if kind.is_block_device() => DeviceType::Block,
            kind if kind.is_char_device() => DeviceType::Char,
            _ => return Err(io::Error::other(format!("{path} is not a device"))),
        };

        let allowed = LETTERS
            .into_iter()
            .filter(|(_, letter)| device.permissions.contains(letter));
        Ok(Self {
            kind,
            major: Some(libc::major(file.rdev()).cast_signed()),
            minor: Some(libc::minor(file.rdev()).cast_signed()),
            // Creating a node is allowed anyway, and cgroup v1 rejects a rule without any access.
            access: allowed.fold(MKNOD, |access, (bit, _)| access | bit),
        })
    }
}

impl CgroupManager {
    /// Restricts the processes of a cgroup to the default devices and `devices`.
    pub(super) fn restrict_devices(
        &self,
        path: &str,
        devices: &[Device],
    ) -> Result<(), CgroupError> {
        let dir = self
            .dir_of("devices", path)
            .ok_or(CgroupError::MissingController {
                limit: "device filter",
                controller: "devices",
            })?;

        let mut rules = RULES.to_vec();
        for device in devices {
            rules.push(DeviceRule::from_device(device).map_err(CgroupError::Devices)?);
        }

        let outcome = match self.version {
            CgroupVersion::V1(_) => write_rules(&dir, &rules),
            CgroupVersion::V2(_) => attach(&dir, &compile(&rules)),
        };
        outcome.map_err(CgroupError::Devices)
    }
}

// === cgroup v1 ===

fn write_rules(dir: &Path, rules: &[DeviceRule]) -> io::Result<()> {
    tree::write(&dir.join("devices.deny"), "a")?;
    for rule in rules {
        tree::write(&dir.join("devices.allow"), &rule.to_string())?;
    }
    Ok(())
}

impl std::fmt::Display for DeviceRule {
    /// Writes the rule in the syntax of `devices.allow`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = if self.kind == DeviceType::Char {
            'c'
        } else {
            'b'
        };
        let number =
            |number: Option<i32>| number.map_or("*".to_owned(), |number| number.to_string());
        write!(f, "{kind} {}:{} ", number(self.major), number(self.minor))?;

        for (bit, letter) in LETTERS {
            if self.access & bit != 0 {
                f.write_str(letter)?;
            }
        }
        Ok(())
    }
}

// === cgroup v2 ===

/// Instruction of a BPF program, `struct bpf_insn`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
struct Instruction {
    code: u8,
    /// Destination register in the low four bits, source register in the high ones (on
    /// little-endian processors).
    registers: u8,
    offset: i16,
    immediate: i32,
}

/// Codes of the instructions that the filter needs: 32-bit arithmetic, 64-bit comparisons with an
/// immediate.
mod code {
    pub const LOAD_WORD: u8 = 0x61;
    pub const AND: u8 = 0x54;
    pub const SHIFT_RIGHT: u8 = 0x74;
    pub const MOVE: u8 = 0xb4;
    pub const JUMP_IF_NOT_EQUAL: u8 = 0x55;
    pub const JUMP_IF_ANY_BIT: u8 = 0x45;
    pub const EXIT: u8 = 0x95;
}

/// Registers: the result, the context, and what the filter loads from the context.
const RESULT: u8 = 0;
const CONTEXT: u8 = 1;
const TYPE: u8 = 2;
const ACCESS: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;

fn instruction(code: u8, register: u8, immediate: i32) -> Instruction {
    Instruction {
        code,
        registers: register,
        offset: 0,
        immediate,
    }
}

/// Translates rules to a program that returns 1 if a rule allows the whole access, otherwise 0.
///
/// Its context is `struct bpf_cgroup_dev_ctx`: the type in the low 16 bits and the access in the
/// high 16 bits of the first word, then major and minor number.
fn compile(rules: &[DeviceRule]) -> Vec<Instruction> {
    let load = |to: u8, offset| Instruction {
        offset,
        ..instruction(code::LOAD_WORD, to | CONTEXT << 4, 0)
    };
    let mut program = vec![
        load(TYPE, 0),
        instruction(code::AND, TYPE, 0xffff),
        load(ACCESS, 0),
        instruction(code::SHIFT_RIGHT, ACCESS, 16),
        load(MAJOR, 4),
        load(MINOR, 8),
    ];

    for rule in rules {
        let kind = match rule.kind {
            DeviceType::Block => BPF_DEVCG_DEV_BLOCK,
            DeviceType::Char => BPF_DEVCG_DEV_CHAR,
        };
        let mut conditions = vec![instruction(code::JUMP_IF_NOT_EQUAL, TYPE, kind)];
        if rule.access != ALL {
            conditions.push(instruction(
                code::JUMP_IF_ANY_BIT,
                ACCESS,
                ALL & !rule.access,
            ));
        }
        for (register, number) in [(MAJOR, rule.major), (MINOR, rule.minor)] {
            if let Some(number) = number {
                conditions.push(instruction(code::JUMP_IF_NOT_EQUAL, register, number));
            }
        }

        // Each condition that is not met skips the others and the two instructions that allow the
        // access.
        for (remaining, mut condition) in (0i16..conditions.len() as i16).rev().zip(conditions) {
            condition.offset = remaining + 2;
            program.push(condition);
        }
        program.extend([
            instruction(code::MOVE, RESULT, 1),
            instruction(code::EXIT, 0, 0),
        ]);
    }

    // No rule matched, so deny the access.
    program.extend([
        instruction(code::MOVE, RESULT, 0),
        instruction(code::EXIT, 0, 0),
    ]);
    program
}

/// Attributes of `BPF_PROG_LOAD`: the first fields of `union bpf_attr`.
#[repr(C)]
struct LoadAttributes {
    program_type: u32,
    instruction_count: u32,
    instructions: u64,
    license: u64,
    log: [u64; 2],
    kernel_version: u32,
    flags: u32,
}

/// Attributes of `BPF_PROG_ATTACH`.
#[repr(C)]
struct AttachAttributes {
    target: i32,
    program: i32,
    attach_type: u32,
    flags: u32,
}

fn bpf<T>(command: libc::c_int, attributes: &T) -> io::Result<libc::c_int> {
    // SAFETY: the attributes are valid for their size, and what they point to outlives the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            std::ptr::from_ref(attributes),
            std::mem::size_of::<T>(),
        )
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result as libc::c_int)
    }
}

fn load(program: &[Instruction]) -> io::Result<OwnedFd> {
    const BPF_PROG_LOAD: libc::c_int = 5;
    const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
    const MAX_RETRIES: usize = 30;

    let attributes = LoadAttributes {
        program_type: BPF_PROG_TYPE_CGROUP_DEVICE,
        instruction_count: program.len() as u32,
        instructions: program.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        log: [0; 2],
        kernel_version: 0,
        flags: 0,
    };

    let mut outcome = bpf(BPF_PROG_LOAD, &attributes);
    for _ in 0..MAX_RETRIES {
        match &outcome {
            // A signal interrupted the verifier.
            Err(error) if error.raw_os_error() == Some(libc::EAGAIN) => {}
            // Before Linux 5.11, programs count as locked memory.
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
                use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
                let (soft_limit, _) = getrlimit(Resource::RLIMIT_MEMLOCK)?;
                if soft_limit == RLIM_INFINITY {
                    break;
                }
                setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY)?;
            }
            _ => break,
        }
        outcome = bpf(BPF_PROG_LOAD, &attributes);
    }

    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    outcome.map(|fd| unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Attaches a program to a cgroup. It also applies to the children, and stays until the cgroup is
/// removed.
fn attach(dir: &Path, program: &[Instruction]) -> io::Result<()> {
    const BPF_PROG_ATTACH: libc::c_int = 8;
    const BPF_CGROUP_DEVICE: u32 = 6;
    const BPF_F_ALLOW_MULTI: u32 = 2;

    let program = load(program)?;
    let dir = File::open(dir)?;
    let attributes = AttachAttributes {
        target: dir.as_raw_fd(),
        program: program.as_raw_fd(),
        attach_type: BPF_CGROUP_DEVICE,
        // A container may add filters for its children, but not replace this one.
        flags: BPF_F_ALLOW_MULTI,
    };
    bpf(BPF_PROG_ATTACH, &attributes).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a program like the kernel.
    fn run(program: &[Instruction], context: [u32; 3]) -> u32 {
        let mut registers = [0u32; 6];
        let mut at = 0;
        loop {
            let Instruction {
                code,
                registers: pair,
                offset,
                immediate,
            } = program[at];
            let register = usize::from(pair & 15);
            let value = immediate as u32;
            let current = registers[register];
            let jumps = match code {
                code::JUMP_IF_NOT_EQUAL => current != value,
                code::JUMP_IF_ANY_BIT => current & value != 0,
                code::EXIT => return registers[0],
                _ => false,
            };
            match code {
                code::LOAD_WORD => registers[register] = context[offset as usize / 4],
                code::AND => registers[register] &= value,
                code::SHIFT_RIGHT => registers[register] >>= value,
                code::MOVE => registers[register] = value,
                _ => {}
            }
            at += if jumps { 1 + offset as usize } else { 1 };
        }
    }

    #[test]
    fn program_allows_only_the_default_devices() {
        let program = compile(&RULES);
        let block = 1;
        let character = 2;
        for (kind, access, major, minor, allowed) in [
            (character, READ | WRITE, 1, 3, 1),
            (character, READ | WRITE, 136, 77, 1),
            (character, READ, 10, 200, 1),
            // /dev/mem, /dev/kmsg, the host's console, a disk with the numbers of /dev/null.
            (character, READ, 1, 1, 0),
            (character, WRITE, 1, 11, 0),
            (character, READ, 5, 1, 0),
            (block, READ, 1, 3, 0),
            (block, READ, 8, 0, 0),
            // A node may be created, but not opened at the same time.
            (block, MKNOD, 8, 0, 1),
            (block, MKNOD | READ, 8, 0, 0),
        ] {
            let context = [kind | (access as u32) << 16, major, minor];
            assert_eq!(run(&program, context), allowed, "{context:?}");
        }
    }

    #[test]
    fn rule_of_a_device_has_its_numbers_and_permissions() {
        let rule = |path: &str| {
            let device = Device {
                host_path: path.into(),
                container_path: "/d".into(),
                permissions: "r".into(),
            };
            DeviceRule::from_device(&device)
                .map_or_else(|error| error.to_string(), |rule| rule.to_string())
        };
        assert_eq!(
            [rule("/dev/zero"), rule("/dev")],
            ["c 1:5 rm", "/dev is not a device"]
        );
    }

    #[test]
    fn rules_have_the_syntax_of_cgroup_v1() {
        let rules: Vec<String> = RULES.iter().map(ToString::to_string).collect();
        assert_eq!(
            [&rules[1], &rules[2], &rules[10]],
            ["b *:* m", "c 1:3 rwm", "c 136:* rwm"]
        );
    }
}
