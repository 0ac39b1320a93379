//! Poll loop of a shim: one container, its streams, and the agent's connections.
//!
//! A *client* is one connection of the agent; its first frame is a request (see [`protocol`]). Each
//! process has a *number*: [`INIT_PROCESS`] for the container's program, and a higher number for
//! each exec. Output is buffered for each client, so a slow client does not block the loop.

mod requests;
mod streams;
mod termination;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use self::termination::Termination;
use super::bundle::{self, ExitRecord, PidNamespace, ShimConfig};
use super::cri_log::{CriLogWriter, Stream};
use super::protocol::{self, FrameType, ParseResult};
use super::start::ContainerIo;
use super::syscalls;

/// Number of the container's init process.
const INIT_PROCESS: u32 = 0;

/// Maximum unsent output of a client, in bytes. A client that exceeds it reads too slowly and is
/// disconnected.
const MAX_CLIENT_BACKLOG: usize = 3 * MAX_REMAINING_OUTPUT;
/// The shim stops reading the output of an exec'd or a foreground process while its client has this
/// many unsent bytes.
const EXEC_BACKLOG: usize = 256 * 1024;
/// The shim stops reading a client's stdin while this many bytes wait for the process to read them.
const STDIN_BACKLOG: usize = 64 * 1024;
/// Time to wait for further output after a process has exited, because its child processes may hold
/// its streams open. Also the time for which an exited container's shim keeps accepting `Wait`
/// requests.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of bytes to read from each stream after that time. It is the largest size that a
/// process can give its pipe, so that none of its output is lost; limited, because its child
/// processes may write forever.
const MAX_REMAINING_OUTPUT: usize = 1 << 20;
/// The shim exits if it gets no start request within this time.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for which a foreground container waits for its first client.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(300);

/// Serves the container in `dir` until it has exited and all waiting clients have its exit code.
///
/// # Errors
/// If the shim cannot set itself up, read its configuration, open the log or poll.
pub fn run(dir: &Path, listener: UnixListener) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let signals = open_sigchld_fd()?;

    // Leave the agent's session, and become the parent of orphaned processes of the container.
    let _ = nix::unistd::setsid();
    // SAFETY: prctl with integer arguments.
    syscalls::check(unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) })?;

    let text = std::fs::read(dir.join(bundle::TASK_FILE))?;
    let config: ShimConfig = serde_json::from_slice(&text).map_err(io::Error::other)?;
    drop(text);

    let mut server = ShimServer {
        dir: dir.to_owned(),
        log: CriLogWriter::open(config.log_path.clone())?,
        awaits_attach: config.foreground,
        has_missed_attach: false,
        config,
        listener,
        signals,
        processes: Vec::new(),
        clients: Vec::new(),
        next_number: 0,
        created_at: Instant::now(),
        exit_code: None,
        exit_recorded_at: None,
    };
    server.serve()
}

fn open_sigchld_fd() -> io::Result<OwnedFd> {
    // SAFETY: no handler is installed.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_DFL) };

    let set = SigSet::from(Signal::SIGCHLD);
    set.thread_block()?;
    Ok(SignalFd::with_flags(&set, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?.into())
}

/// State of a client connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionState {
    /// Waiting for the request.
    Request,
    /// Waiting for the container's exit.
    Wait,
    /// Connected to the init process.
    Attached,
    /// Connected to the exec'd process with this number.
    Exec(u32),
    /// Closes when all output is sent.
    Done,
}

struct ShimClientConnection {
    fd: OwnedFd,
    /// Received bytes that do not form a complete frame yet.
    inbox: Vec<u8>,
    /// Encoded frames that have not been sent yet.
    outbox: Vec<u8>,
    state: ConnectionState,
    /// Whether the client's exec'd process is killed when the connection closes.
    kill_on_close: bool,
}

struct ShimProcess {
    number: u32,
    pid: i32,
    streams: ContainerIo,
    tty: bool,
    pending_stdin: Vec<u8>,
    /// Whether stdin is closed once `pending_stdin` has been written.
    close_stdin: bool,
    exit_code: Option<i32>,
    /// Deadline for further output after the process has exited.
    drain_until: Option<Instant>,
    termination: Option<Termination>,
}

struct ShimServer {
    dir: PathBuf,
    config: ShimConfig,
    log: CriLogWriter,
    listener: UnixListener,
    signals: OwnedFd,
    /// Running processes. The init process has the number [`INIT_PROCESS`].
    processes: Vec<ShimProcess>,
    clients: Vec<ShimClientConnection>,
    /// Number of the next exec'd process; 0 until the container is started.
    next_number: u32,
    created_at: Instant,
    /// Exit code of the init process.
    exit_code: Option<i32>,
    /// Time when the container's exit was recorded.
    exit_recorded_at: Option<Instant>,
    /// Whether the output and the exit of the init process wait until a client attaches, or the
    /// container is stopped.
    awaits_attach: bool,
    /// Whether no client has attached in time. A later client would get incomplete output.
    has_missed_attach: bool,
}

#[derive(Clone, Copy)]
enum PollToken {
    Listener,
    Signals,
    Client(usize),
    Output(u32, Stream),
    Input(u32),
}

// === impl ShimServer ===

impl ShimServer {
    fn serve(&mut self) -> io::Result<()> {
        let mut buffer = vec![0u8; 16 * 1024];
        loop {
            let (mut fds, tokens) = self.poll_fds();
            // SAFETY: a valid array of that length.
            let ready =
                unsafe { libc::poll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, self.timeout()) };
            if ready < 0 && io::Error::last_os_error().raw_os_error() != Some(libc::EINTR) {
                return Err(io::Error::last_os_error());
            }

            for (fd, token) in fds.iter().zip(&tokens) {
                if fd.revents == 0 {
                    continue;
                }
                match *token {
                    PollToken::Listener => self.accept(),
                    PollToken::Signals => {
                        // The read only clears the notification; `reap` finds the children.
                        let _ = syscalls::read_some(&self.signals, &mut buffer);
                        self.reap();
                    }
                    PollToken::Client(index) => self.handle_client(index, fd.revents, &mut buffer),
                    PollToken::Output(number, stream) => {
                        self.read_output(number, stream, &mut buffer);
                    }
                    PollToken::Input(number) => self.write_stdin(number),
                }
            }

            self.check_attach_timeout(Instant::now());
            for process in &mut self.processes {
                if let Some(termination) = &mut process.termination {
                    termination.advance(process.pid, Instant::now());
                }
            }
            self.finish_exited(&mut buffer);
            let is_finished = |client: &ShimClientConnection| {
                client.state == ConnectionState::Done && client.outbox.is_empty()
            };
            self.clients.retain(|client| !is_finished(client));
            if self.should_exit() {
                return Ok(());
            }
        }
    }

    fn poll_fds(&self) -> (Vec<libc::pollfd>, Vec<PollToken>) {
        let mut fds = Vec::new();
        let mut tokens = Vec::new();
        let mut add = |fd: i32, events: i16, token: PollToken| {
            fds.push(libc::pollfd {
                fd,
                events,
                revents: 0,
            });
            tokens.push(token);
        };

        add(self.listener.as_raw_fd(), libc::POLLIN, PollToken::Listener);
        add(self.signals.as_raw_fd(), libc::POLLIN, PollToken::Signals);

        for (index, client) in self.clients.iter().enumerate() {
            let mut events = 0;
            if !client.outbox.is_empty() {
                events |= libc::POLLOUT;
            }
            if client.state != ConnectionState::Done && self.accepts_frames(client.state) {
                events |= libc::POLLIN;
            }
            add(client.fd.as_raw_fd(), events, PollToken::Client(index));
        }

        for process in &self.processes {
            if self.may_read_output(process.number) {
                if let Some(fd) = &process.streams.stdout {
                    add(
                        fd.as_raw_fd(),
                        libc::POLLIN,
                        PollToken::Output(process.number, Stream::Stdout),
                    );
                }
                if let Some(fd) = &process.streams.stderr {
                    add(
                        fd.as_raw_fd(),
                        libc::POLLIN,
                        PollToken::Output(process.number, Stream::Stderr),
                    );
                }
            }
            if let Some(fd) = &process.streams.stdin
                && !process.pending_stdin.is_empty()
            {
                add(
                    fd.as_raw_fd(),
                    libc::POLLOUT,
                    PollToken::Input(process.number),
                );
            }
        }

        (fds, tokens)
    }

    /// Returns the milliseconds until the next deadline, or -1 if poll(2) may wait forever.
    fn timeout(&self) -> i32 {
        let now = Instant::now();
        let mut deadlines = Vec::new();
        for process in &self.processes {
            if let Some(drain_until) = process.drain_until
                && !self.is_held(process.number)
            {
                deadlines.push(drain_until);
            }
            if let Some(termination) = &process.termination {
                deadlines.push(termination.due);
            }
        }

        if self.next_number == 0 {
            deadlines.push(self.created_at + START_TIMEOUT);
        }
        if self.awaits_attach {
            deadlines.push(self.created_at + ATTACH_TIMEOUT);
        }
        if let Some(recorded_at) = self.exit_recorded_at
            && !self.has_unsent_output()
        {
            deadlines.push(recorded_at + DRAIN_TIMEOUT);
        }

        match deadlines.into_iter().min() {
            // Round up, so that the deadline has passed when poll returns.
            Some(deadline) => deadline.saturating_duration_since(now).as_millis() as i32 + 1,
            None => -1,
        }
    }

    fn process_number(&self, state: ConnectionState) -> Option<u32> {
        match state {
            ConnectionState::Attached => Some(INIT_PROCESS),
            ConnectionState::Exec(number) => Some(number),
            _ => None,
        }
    }

    fn accepts_frames(&self, state: ConnectionState) -> bool {
        let Some(number) = self.process_number(state) else {
            return true;
        };
        let process = self
            .processes
            .iter()
            .find(|process| process.number == number);
        process.is_none_or(|process| process.pending_stdin.len() < STDIN_BACKLOG)
    }

    /// Lets a foreground container go on without input if its client has not attached in time.
    fn check_attach_timeout(&mut self, now: Instant) {
        if self.awaits_attach && now >= self.created_at + ATTACH_TIMEOUT {
            self.awaits_attach = false;
            self.has_missed_attach = true;
            self.handle_stream_frame(ConnectionState::Attached, FrameType::CloseStdin, &[]);
        }
    }

    /// Whether the output and the exit of a process are held back until a client attaches.
    fn is_held(&self, number: u32) -> bool {
        number == INIT_PROCESS && self.awaits_attach
    }

    fn may_read_output(&self, number: u32) -> bool {
        let reader = match number {
            INIT_PROCESS if self.awaits_attach => return false,
            INIT_PROCESS if self.config.purpose.is_build_step() || self.config.foreground => {
                ConnectionState::Attached
            }
            INIT_PROCESS => return true,
            _ => ConnectionState::Exec(number),
        };
        self.clients
            .iter()
            .find(|client| client.state == reader)
            .is_none_or(|client| client.outbox.len() < EXEC_BACKLOG)
    }

    fn has_unsent_output(&self) -> bool {
        self.clients.iter().any(|client| !client.outbox.is_empty())
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if stream.set_nonblocking(true).is_ok() {
                self.clients.push(ShimClientConnection {
                    fd: stream.into(),
                    inbox: Vec::new(),
                    outbox: Vec::new(),
                    state: ConnectionState::Request,
                    kill_on_close: false,
                });
            }
        }
    }

    fn handle_client(&mut self, index: usize, events: i16, buffer: &mut [u8]) {
        let Some(client) = self.clients.get_mut(index) else {
            return;
        };
        if events & libc::POLLOUT != 0 && flush(client).is_err() {
            return self.on_disconnect(index);
        }
        if events & (libc::POLLIN | libc::POLLHUP | libc::POLLERR) == 0 {
            return;
        }

        if client.state == ConnectionState::Done {
            client.outbox.clear();
            return;
        }

        match syscalls::read_some(&client.fd, buffer) {
            Ok(None) => {}
            Ok(Some(0)) | Err(_) => self.on_disconnect(index),
            Ok(Some(n)) => {
                client.inbox.extend_from_slice(&buffer[..n]);
                self.handle_frames(index);
            }
        }
    }

    fn handle_frames(&mut self, index: usize) {
        loop {
            let Some(client) = self.clients.get_mut(index) else {
                return;
            };
            if client.state == ConnectionState::Done {
                return;
            }

            let (kind, payload, used) = match protocol::parse(&client.inbox) {
                ParseResult::Incomplete => return,
                ParseResult::Malformed => return self.on_disconnect(index),
                ParseResult::Frame(kind, payload, used) => (kind, payload.to_vec(), used),
            };
            client.inbox.drain(..used);

            let state = client.state;
            match state {
                ConnectionState::Request => self.handle_request(index, kind, &payload),
                ConnectionState::Attached
                    if kind == FrameType::CloseStdin && self.keeps_stdin_open() =>
                {
                    self.respond(
                        index,
                        FrameType::Exit,
                        &0_i32.to_le_bytes(),
                        ConnectionState::Done,
                    );
                }
                _ => self.handle_stream_frame(state, kind, &payload),
            }
        }
    }

    fn reap(&mut self) {
        while let Some((pid, code)) = syscalls::reap_child(libc::__WALL) {
            let Some(process) = self.processes.iter_mut().find(|process| process.pid == pid) else {
                continue;
            };

            process.exit_code = Some(code);
            process.drain_until = Some(Instant::now() + DRAIN_TIMEOUT);
            if process.termination.take().is_some() {
                termination::kill_group(pid);
            }

            // The kernel kills the remaining processes only if the container has its own PID
            // namespace.
            if process.number == INIT_PROCESS {
                self.exit_code = Some(code);
                if self.config.pid_namespace != PidNamespace::New {
                    self.kill_cgroup();
                }
            }
        }
    }

    /// Removes exited processes whose output is complete or whose drain timeout has passed, and
    /// reports their exit codes.
    fn finish_exited(&mut self, buffer: &mut [u8]) {
        let now = Instant::now();
        let mut index = 0;
        while let Some(process) = self.processes.get(index) {
            let drained = process.streams.stdout.is_none() && process.streams.stderr.is_none();
            let timed_out = process.drain_until.is_some_and(|deadline| deadline <= now);
            let code = match process.exit_code {
                Some(code) if (drained || timed_out) && !self.is_held(process.number) => code,
                _ => {
                    index += 1;
                    continue;
                }
            };

            let number = process.number;
            self.read_remaining_output(number, buffer);
            self.processes.remove(index);

            if number == INIT_PROCESS {
                self.log.finish(Stream::Stdout, syscalls::now_ns());
                self.log.finish(Stream::Stderr, syscalls::now_ns());
                let exited = ExitRecord {
                    oom_killed: oom_killed(&self.config),
                    ..ExitRecord::now(code)
                };
                self.record_exit(&exited);
            } else {
                self.send_exit_code(ConnectionState::Exec(number), code);
            }
        }
    }

    /// Writes the exit record and sends the exit code to the clients.
    fn record_exit(&mut self, exited: &ExitRecord) {
        // If this fails, only clients that connect before the shim exits get the exit code.
        let _ = bundle::write(&self.dir.join(bundle::EXITED_FILE), exited);

        self.exit_code = Some(exited.code);
        self.exit_recorded_at = Some(Instant::now());
        self.send_exit_code(ConnectionState::Wait, exited.code);
        self.send_exit_code(ConnectionState::Attached, exited.code);
    }

    fn send_exit_code(&mut self, state: ConnectionState, code: i32) {
        for client in self
            .clients
            .iter_mut()
            .filter(|client| client.state == state)
        {
            protocol::put(&mut client.outbox, FrameType::Exit, &code.to_le_bytes());
            client.state = ConnectionState::Done;
            if flush(client).is_err() {
                client.outbox = Vec::new();
            }
        }
    }

    /// Whether the shim can exit. First sends the exit code to clients that have connected late.
    fn should_exit(&mut self) -> bool {
        if let (Some(code), Some(at)) = (self.exit_code, self.exit_recorded_at) {
            self.send_exit_code(ConnectionState::Wait, code);
            let is_recorded = self.dir.join(bundle::EXITED_FILE).is_file();
            return (is_recorded && self.processes.is_empty() && self.clients.is_empty())
                || (at.elapsed() >= DRAIN_TIMEOUT && !self.has_unsent_output());
        }

        self.next_number == 0
            && self.clients.is_empty()
            && self.created_at.elapsed() >= START_TIMEOUT
    }
}

fn flush(client: &mut ShimClientConnection) -> io::Result<()> {
    while !client.outbox.is_empty() {
        match syscalls::write_some(&client.fd, &client.outbox)? {
            Some(written) => {
                client.outbox.drain(..written);
            }
            None => break,
        }
    }

    if client.outbox.is_empty() && client.outbox.capacity() > EXEC_BACKLOG {
        client.outbox = Vec::new();
    }
    Ok(())
}

/// Whether the kernel has killed a process of the container because it was out of memory
/// (`OOMKilled`).
fn oom_killed(config: &ShimConfig) -> bool {
    let reports_kill = |text: &str| {
        text.lines()
            .filter_map(|line| line.strip_prefix("oom_kill "))
            .any(|count| count.trim() != "0")
    };

    config.cgroups.iter().any(|dir| {
        ["memory.events", "memory.oom_control"]
            .iter()
            .filter_map(|file| std::fs::read_to_string(dir.join(file)).ok())
            .any(|text| reports_kill(&text))
    })
}
