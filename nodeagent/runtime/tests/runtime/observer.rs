//! Workload that looks for processes of the runtime in its PID namespace, as a hostile container would.

use std::collections::BTreeSet;

/// Line that is printed after the first look at another process.
pub const HAS_SEEN: &str = "saw other processes";

/// Watches all other processes until it is killed. Prints what a process has exposed that a container must not get.
pub fn observe() {
    let own = std::process::id();
    let Some(status) = Status::of(own) else {
        return;
    };
    let can_trace = status.permitted & (1 << 19) != 0;
    let mut seen = BTreeSet::new();
    let mut exposed = BTreeSet::new();
    let mut printed = BTreeSet::new();
    let mut has_seen = false;
    loop {
        for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Some(pid) = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<u32>().ok())
            else {
                continue;
            };
            // Process 1 is this one or the pause process.
            if pid != own && pid != 1 {
                look_at(pid, can_trace, &status, &mut seen, &mut exposed);
            }
        }
        for what in std::mem::take(&mut exposed) {
            if printed.insert(what.clone()) {
                println!("exposed: {what}");
            }
        }
        if !has_seen && !seen.is_empty() {
            has_seen = true;
            println!("{HAS_SEEN}");
        }
    }
}

fn look_at(
    pid: u32,
    can_trace: bool,
    own: &Status,
    seen: &mut BTreeSet<u32>,
    exposed: &mut BTreeSet<String>,
) {
    let Some(status) = Status::of(pid) else {
        return;
    };
    seen.insert(pid);
    if status.permitted & !own.permitted != 0 || status.bounding & !own.bounding != 0 {
        exposed.insert(format!(
            "capabilities {:x} {:x}",
            status.permitted, status.bounding
        ));
    }
    if !status.has_filter {
        exposed.insert("a process without seccomp filter".to_owned());
    }
    // With CAP_SYS_PTRACE, a container may see this, but then it must be worth nothing.
    if let Ok(files) = std::fs::read_dir(format!("/proc/{pid}/fd")) {
        for file in files
            .flatten()
            .filter_map(|file| std::fs::read_link(file.path()).ok())
        {
            let file = file.display().to_string();
            if !file.starts_with("pipe:") && file != "/dev/null" {
                exposed.insert(format!("file {file}"));
            }
        }
    }
    // The open directory stays valid if the process exits meanwhile.
    if let Ok(mut root) = std::fs::read_dir(format!("/proc/{pid}/root"))
        && !root.any(|entry| entry.is_ok_and(|entry| entry.file_name() == "orlop"))
    {
        exposed.insert("another root directory".to_owned());
    }
    // SAFETY: ptrace without pointers.
    if !can_trace && unsafe { libc::ptrace(libc::PTRACE_SEIZE, pid, 0, 0) } == 0 {
        exposed.insert("a process that can be traced".to_owned());
    }
}

struct Status {
    permitted: u64,
    bounding: u64,
    has_filter: bool,
}

impl Status {
    fn of(pid: u32) -> Option<Status> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let field = |name: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(":\t"))
        };
        // A zombie has nothing any more.
        if field("State")?.starts_with('Z') {
            return None;
        }
        let mask = |name: &str| u64::from_str_radix(field(name)?, 16).ok();
        Some(Status {
            permitted: mask("CapPrm")?,
            bounding: mask("CapBnd")?,
            has_filter: field("Seccomp")? == "2",
        })
    }
}
