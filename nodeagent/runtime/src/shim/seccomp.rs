//! Installs seccomp filters, and predicts what they do.

use std::io;

/// `AUDIT_ARCH_…` of this program.
#[cfg(target_arch = "x86_64")]
pub(crate) const ARCHITECTURE: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
pub(crate) const ARCHITECTURE: u32 = 0xc000_00b7;
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
pub(crate) const ARCHITECTURE: u32 = 0xc000_00f3;

/// Opcodes of classic BPF. The operand of each instruction is its constant `k`.
pub(crate) mod opcode {
    pub const LOAD_WORD: u16 = 0x20;
    pub const AND: u16 = 0x54;
    pub const JUMP: u16 = 0x05;
    pub const JUMP_IF_EQUAL: u16 = 0x15;
    pub const JUMP_IF_GREATER: u16 = 0x25;
    pub const JUMP_IF_GREATER_OR_EQUAL: u16 = 0x35;
    pub const JUMP_IF_ANY_BIT: u16 = 0x45;
    pub const RETURN: u16 = 0x06;
}

/// System call as filters see it (`struct seccomp_data`).
#[derive(Clone, Copy, Debug)]
pub struct Call {
    /// `AUDIT_ARCH_…` of the program.
    pub architecture: u32,
    /// Number of the system call.
    pub number: u32,
    /// Arguments.
    pub arguments: [u64; 6],
}

// === impl Call ===

impl Call {
    /// Returns a system call of this program with one argument.
    pub fn native(number: libc::c_long, argument: u64) -> Call {
        Call {
            architecture: ARCHITECTURE,
            number: number as u32,
            arguments: [argument, 0, 0, 0, 0, 0],
        }
    }

    /// Reads 32 bits at an offset of `struct seccomp_data`.
    fn load(&self, offset: u32) -> Option<u32> {
        match offset {
            0 => Some(self.number),
            4 => Some(self.architecture),
            // Offset 8 is the instruction pointer, which is not known. The arguments follow it.
            16..64 if offset.is_multiple_of(4) => {
                let argument = self.arguments.get(((offset - 16) / 8) as usize)?;
                Some((argument >> (8 * (offset % 8))) as u32)
            }
            _ => None,
        }
    }
}

/// Length of a compiled instruction in bytes.
const INSTRUCTION_BYTES: usize = 8;

fn instruction(bytes: &[u8]) -> libc::sock_filter {
    libc::sock_filter {
        code: u16::from_le_bytes([bytes[0], bytes[1]]),
        jt: bytes[2],
        jf: bytes[3],
        k: u32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]),
    }
}

/// Installs a compiled filter. Requires CAP_SYS_ADMIN or `no_new_privs`.
///
/// # Errors
/// If the filter is invalid or too long, or the process may not install it.
pub fn install(filter: &[u8]) -> io::Result<()> {
    let instructions: Vec<_> = filter
        .chunks_exact(INSTRUCTION_BYTES)
        .map(instruction)
        .collect();
    let program = libc::sock_fprog {
        len: u16::try_from(instructions.len()).map_err(|_| io::ErrorKind::InvalidInput)?,
        filter: instructions.as_ptr().cast_mut(),
    };

    // SAFETY: the program points to `len` instructions which the kernel copies.
    let result = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            0,
            &program,
        )
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

/// Whether all filters allow a system call.
pub fn allow(filters: &[Vec<u8>], call: &Call) -> bool {
    matches!(
        action_of(filters, call),
        libc::SECCOMP_RET_ALLOW | libc::SECCOMP_RET_LOG
    )
}

/// Returns the action (`SECCOMP_RET_…`, with its data) that the kernel takes for a system call. The
/// strictest action wins. Among equally strict actions, the last filter decides.
pub fn action_of(filters: &[Vec<u8>], call: &Call) -> u32 {
    let strictness = |action: &u32| (action & libc::SECCOMP_RET_ACTION_FULL) as i32;
    let actions = filters.iter().rev().map(|filter| run(filter, call));
    actions
        .min_by_key(strictness)
        .unwrap_or(libc::SECCOMP_RET_ALLOW)
}

/// Interprets a filter. Supports the instructions that the agent's compiler uses; others count as a
/// refusal.
fn run(filter: &[u8], call: &Call) -> u32 {
    let mut accumulator = 0;
    let mut position = 0;
    while let Some(bytes) = filter.chunks_exact(INSTRUCTION_BYTES).nth(position) {
        let instruction = instruction(bytes);
        position += 1;

        let k = instruction.k;
        let holds = match instruction.code {
            opcode::RETURN => return k,
            opcode::JUMP => {
                position += k as usize;
                continue;
            }
            opcode::LOAD_WORD => {
                let Some(loaded) = call.load(k) else { break };
                accumulator = loaded;
                continue;
            }
            opcode::AND => {
                accumulator &= k;
                continue;
            }
            opcode::JUMP_IF_EQUAL => accumulator == k,
            opcode::JUMP_IF_GREATER => accumulator > k,
            opcode::JUMP_IF_GREATER_OR_EQUAL => accumulator >= k,
            opcode::JUMP_IF_ANY_BIT => accumulator & k != 0,
            _ => break,
        };
        position += usize::from(if holds {
            instruction.jt
        } else {
            instruction.jf
        });
    }
    libc::SECCOMP_RET_KILL_PROCESS
}
