//! Commands that run in the containers of the tests.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::ExitCode;
use std::time::Duration;

/// Runs one command, such as `sleep` or `exit 7`.
pub fn run(args: &[String]) -> ExitCode {
    let arg = |index: usize| args.get(index).map_or("", String::as_str);
    match arg(0) {
        "sleep" => std::thread::sleep(Duration::from_secs(600)),
        "parent" => drop(
            std::process::Command::new("/orlop")
                .arg("workload")
                .args(&args[1..])
                .status(),
        ),
        "print" => println!("{}", args[1..].join(" ")),
        "both" => {
            println!("out");
            eprintln!("err");
        }
        "exit" => return ExitCode::from(arg(1).parse::<u8>().unwrap_or(1)),
        "cat" => {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::stdout());
        }
        "show" => {
            for path in &args[1..] {
                match std::fs::read_to_string(path) {
                    Ok(text) => print!("{text}"),
                    Err(error) => println!("{path}: {error}"),
                }
            }
        }
        "list" => {
            for entry in std::fs::read_dir(arg(1)).into_iter().flatten().flatten() {
                println!("{}", entry.file_name().to_string_lossy());
            }
        }
        "write" => {
            if let Err(error) = std::fs::write(arg(1), arg(2)) {
                println!("{error}");
                return ExitCode::FAILURE;
            }
        }
        "env" => std::env::vars().for_each(|(name, value)| println!("{name}={value}")),
        "bytes" => println!(
            "{:?}",
            std::env::var_os(arg(1))
                .unwrap_or_default()
                .as_encoded_bytes()
        ),
        "pid" => println!("{}", std::process::id()),
        "size" => println!("{}", terminal_size()),
        "owner" => {
            use std::os::unix::fs::MetadataExt;
            for path in &args[1..] {
                match std::fs::metadata(path) {
                    Ok(file) => println!("{}:{}", file.uid(), file.gid()),
                    Err(error) => println!("{path}: {error}"),
                }
            }
        }
        "chown" => {
            if let Err(error) = std::os::unix::fs::chown(arg(1), arg(2).parse().ok(), None) {
                println!("{error}");
            }
        }
        "call" => return print_errno(arg(1)),
        "eat" => {
            let mut allocated: Vec<Vec<u8>> = Vec::new();
            loop {
                allocated.push(vec![1; 1 << 20]);
            }
        }
        "observe" => super::observer::observe(),
        "files" => println!("{}", open_files()),
        "link" => println!(
            "{}",
            std::fs::read_link(arg(1)).unwrap_or_default().display()
        ),
        "read-only" => println!("{}", is_read_only(arg(1))),
        "lease" => lease(arg(1)),
        "fork-bomb" => fork_bomb(),
        "fork-chain" => fork_chain(),
        "nest" => nest(arg(1).parse().unwrap_or(0)),
        "serve" => serve(arg(1)),
        "fetch" => return fetch(arg(1)),
        _ => return ExitCode::from(99),
    }
    ExitCode::SUCCESS
}

fn terminal_size() -> String {
    // SAFETY: winsize is plain old data, and the ioctl fills it.
    unsafe {
        let mut size: libc::winsize = std::mem::zeroed();
        libc::ioctl(0, libc::TIOCGWINSZ, &mut size);
        format!("{}x{} tty={}", size.ws_col, size.ws_row, libc::isatty(0))
    }
}

/// Makes a system call and prints its errno, or 0 on success.
fn print_errno(call: &str) -> ExitCode {
    // SAFETY: calls with harmless or null arguments.
    let result = unsafe {
        match call {
            "unshare" => libc::syscall(libc::SYS_unshare, libc::CLONE_NEWUSER),
            "clone3" => libc::syscall(libc::SYS_clone3, 0, 0),
            "settime" => {
                let mut now: libc::timespec = std::mem::zeroed();
                libc::clock_gettime(libc::CLOCK_REALTIME, &mut now);
                libc::syscall(libc::SYS_clock_settime, libc::CLOCK_REALTIME, &now)
            }
            "mknod" => i64::from(libc::mknod(
                c"/device".as_ptr(),
                libc::S_IFCHR | 0o666,
                libc::makedev(1, 5),
            )),
            "mount" => {
                let kind = c"tmpfs".as_ptr();
                let target = c"/dev/shm".as_ptr();
                i64::from(libc::mount(kind, target, kind, 0, std::ptr::null()))
            }
            "sethostname" => i64::from(libc::sethostname(c"renamed".as_ptr(), 7)),
            "ping" => i64::from(libc::socket(
                libc::AF_INET,
                libc::SOCK_DGRAM,
                libc::IPPROTO_ICMP,
            )),
            "port-80" => TcpListener::bind("0.0.0.0:80").map_or(-1, |_| 0),
            "keyctl" => libc::syscall(libc::SYS_keyctl, 0, 0, 0, 0, 0),
            _ => libc::syscall(libc::SYS_getpid),
        }
    };
    println!(
        "{}",
        if result < 0 {
            std::io::Error::last_os_error().raw_os_error().unwrap_or(0)
        } else {
            0
        }
    );
    ExitCode::SUCCESS
}

/// Returns the numbers of this process's descriptors.
fn open_files() -> String {
    // SAFETY: fcntl takes integers and changes nothing.
    let is_open = |fd: &i32| unsafe { libc::fcntl(*fd, libc::F_GETFD) } >= 0;
    (0..1024)
        .filter(is_open)
        .map(|fd| fd.to_string())
        .collect::<Vec<_>>()
        .join(" ")
}

/// Whether the mount of a file is read-only.
fn is_read_only(path: &str) -> bool {
    let stat = nix::sys::statvfs::statvfs(path);
    stat.is_ok_and(|stat| stat.flags().contains(nix::sys::statvfs::FsFlags::ST_RDONLY))
}

/// Takes a lease on a new program, so that its exec waits.
fn lease(path: &str) {
    use std::os::fd::AsRawFd;
    let copied = std::fs::copy("/proc/self/exe", path).and_then(|_| std::fs::File::open(path));
    let Ok(file) = copied else {
        return println!("cannot create {path}");
    };
    // SAFETY: SIGIO asks for the lease; ignore it. fcntl on an open file.
    let result = unsafe {
        libc::signal(libc::SIGIO, libc::SIG_IGN);
        libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK)
    };
    match result {
        0 => println!("leased"),
        _ => println!("cannot lease: {}", std::io::Error::last_os_error()),
    }
    std::thread::sleep(Duration::from_secs(600));
}

/// Creates directories inside each other, deeper than a path can be.
fn nest(depth: u32) {
    for _ in 0..depth {
        if std::fs::create_dir("d")
            .and_then(|()| std::env::set_current_dir("d"))
            .is_err()
        {
            return println!("cannot create a directory");
        }
    }
}

/// Starts processes that start processes, as many as possible. Without a limit, there will be 1024.
fn fork_bomb() {
    for _ in 0..10 {
        // SAFETY: this process has one thread.
        while unsafe { libc::fork() } < 0 {
            println!(
                "cannot start a process: {}",
                std::io::Error::last_os_error()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    std::thread::sleep(Duration::from_secs(600));
}

/// Starts processes that are replaced by two children all the time, so that their PIDs are never known.
fn fork_chain() {
    // SAFETY: this process has one thread.
    let fork = || unsafe { libc::fork() };
    if fork() == 0 {
        loop {
            if fork() > 0 && fork() > 0 {
                std::process::exit(0);
            }
        }
    }
    std::thread::sleep(Duration::from_secs(600));
}

fn serve(port: &str) {
    let Ok(listener) = TcpListener::bind(format!("0.0.0.0:{port}")) else {
        return;
    };
    for stream in listener.incoming().flatten() {
        let mut stream = stream;
        let _ = stream.write_all(b"hello from the pod");
    }
}

fn fetch(address: &str) -> ExitCode {
    let Ok(address) = address.parse() else {
        return ExitCode::FAILURE;
    };
    for _ in 0..50 {
        if let Ok(mut stream) = TcpStream::connect_timeout(&address, Duration::from_secs(2)) {
            let mut text = String::new();
            let _ = stream.read_to_string(&mut text);
            println!("{text}");
            return ExitCode::SUCCESS;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    ExitCode::FAILURE
}
