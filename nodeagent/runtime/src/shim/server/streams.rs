//! Copies data between the processes' streams, the log and the client connections.

use std::os::fd::AsRawFd;

use super::super::cri_log::Stream;
use super::super::protocol::{self, FrameType};
use super::super::start::ContainerIo;
use super::super::syscalls;
use super::{
    ConnectionState, INIT_PROCESS, MAX_CLIENT_BACKLOG, MAX_REMAINING_OUTPUT, ShimServer, flush,
};

impl ShimServer {
    /// Whether the end of a client's input ends its attach session instead of the container's
    /// input, as in containerd.
    pub(super) fn keeps_stdin_open(&self) -> bool {
        self.config.stdin && !self.config.stdin_once && !self.config.process.tty
    }

    pub(super) fn handle_stream_frame(
        &mut self,
        state: ConnectionState,
        kind: FrameType,
        payload: &[u8],
    ) {
        let Some(number) = self.process_number(state) else {
            return;
        };
        let Some(process) = self
            .processes
            .iter_mut()
            .find(|process| process.number == number)
        else {
            return;
        };

        match kind {
            FrameType::Stdin if process.streams.stdin.is_some() => {
                process.pending_stdin.extend_from_slice(payload);
                self.write_stdin(number);
            }
            FrameType::CloseStdin if !process.tty => {
                process.close_stdin = true;
                self.write_stdin(number);
            }
            FrameType::Resize if process.tty => {
                if let ([w0, w1, h0, h1], Some(master)) = (payload, &process.streams.stdout) {
                    let size = libc::winsize {
                        ws_col: u16::from_le_bytes([*w0, *w1]),
                        ws_row: u16::from_le_bytes([*h0, *h1]),
                        ws_xpixel: 0,
                        ws_ypixel: 0,
                    };
                    // SAFETY: TIOCSWINSZ reads one winsize.
                    unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSWINSZ, &size) };
                }
            }
            _ => {}
        }
    }

    /// Writes as much pending input as the process accepts, then closes stdin if that was
    /// requested.
    pub(super) fn write_stdin(&mut self, number: u32) {
        let Some(process) = self
            .processes
            .iter_mut()
            .find(|process| process.number == number)
        else {
            return;
        };

        if let Some(stdin) = &process.streams.stdin {
            while !process.pending_stdin.is_empty() {
                match syscalls::write_some(stdin, &process.pending_stdin) {
                    Ok(Some(written)) => {
                        process.pending_stdin.drain(..written);
                    }
                    Ok(None) => return,
                    Err(_) => {
                        process.close_stdin = true;
                        process.pending_stdin = Vec::new();
                    }
                }
            }
        }

        if process.close_stdin {
            process.streams.stdin = None;
            process.pending_stdin = Vec::new();
        }
    }

    /// Reads the remaining output of an exited process. There can be some, because the shim does
    /// not read while the client is slow.
    pub(super) fn read_remaining_output(&mut self, number: u32, buffer: &mut [u8]) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            let mut total_bytes = 0;
            while total_bytes < MAX_REMAINING_OUTPUT {
                match self.read_output(number, stream, buffer) {
                    0 => break,
                    length => total_bytes += length,
                }
            }
        }
    }

    /// Reads available output of a stream once, and sends it to the log and the clients. Returns
    /// the number of bytes.
    pub(super) fn read_output(&mut self, number: u32, stream: Stream, buffer: &mut [u8]) -> usize {
        let Some(process) = self
            .processes
            .iter_mut()
            .find(|process| process.number == number)
        else {
            return 0;
        };
        let slot = match stream {
            Stream::Stdout => &mut process.streams.stdout,
            Stream::Stderr => &mut process.streams.stderr,
        };
        let Some(fd) = slot else { return 0 };

        let length = match syscalls::read_some(fd, buffer) {
            Ok(None) => return 0,
            Ok(Some(length)) => length,
            Err(_) => 0,
        };
        if length == 0 {
            *slot = None;
            if number == INIT_PROCESS {
                self.log.finish(stream, syscalls::now_ns());
            }
            return 0;
        }

        // The stdout of a foreground container may be a dump, which neither fits into a log nor is
        // meant for those who may read logs.
        let is_data = self.config.foreground && stream == Stream::Stdout && !process.tty;
        if number == INIT_PROCESS && !is_data {
            self.log
                .write(stream, &buffer[..length], syscalls::now_ns());
        }

        let kind = if stream == Stream::Stdout {
            FrameType::Stdout
        } else {
            FrameType::Stderr
        };
        let state = if number == INIT_PROCESS {
            ConnectionState::Attached
        } else {
            ConnectionState::Exec(number)
        };
        for client in self
            .clients
            .iter_mut()
            .filter(|client| client.state == state)
        {
            protocol::put(&mut client.outbox, kind, &buffer[..length]);
            if flush(client).is_err() || client.outbox.len() > MAX_CLIENT_BACKLOG {
                client.outbox = Vec::new();
                client.state = ConnectionState::Done;
            }
        }
        length
    }

    /// Handles a connection that the client has closed.
    pub(super) fn on_disconnect(&mut self, index: usize) {
        let Some(client) = self.clients.get_mut(index) else {
            return;
        };
        let state = std::mem::replace(&mut client.state, ConnectionState::Done);
        let kill = client.kill_on_close;
        client.outbox = Vec::new();

        match state {
            ConnectionState::Exec(number) => {
                let process = self
                    .processes
                    .iter_mut()
                    .find(|process| process.number == number);
                let Some(process) = process else { return };
                process.close_stdin = true;
                if kill && process.exit_code.is_none() {
                    process.termination = Some(super::Termination::new());
                }
                if process.tty {
                    process.streams = ContainerIo::default();
                }
                self.write_stdin(number);
            }
            ConnectionState::Attached if self.config.purpose.is_build_step() => {
                self.signal(libc::SIGKILL)
            }
            ConnectionState::Attached if self.config.stdin_once => {
                if let Some(process) = self
                    .processes
                    .iter_mut()
                    .find(|process| process.number == INIT_PROCESS)
                {
                    process.close_stdin = true;
                }
                self.write_stdin(INIT_PROCESS);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::{UnixListener, UnixStream};
    use std::time::Instant;

    use super::super::super::bundle::{self, ShimConfig};
    use super::super::super::cri_log::CriLogWriter;
    use super::super::{ATTACH_TIMEOUT, DRAIN_TIMEOUT, EXEC_BACKLOG, ShimClientConnection};
    use super::protocol::ParseResult;
    use super::*;

    fn server(dir: &std::path::Path) -> ShimServer {
        let log_path = dir.join("0.log");
        ShimServer {
            dir: dir.to_owned(),
            log: CriLogWriter::open(log_path.clone()).unwrap(),
            config: ShimConfig {
                layers: Vec::new(),
                declared_volumes: Vec::new(),
                image_volumes: Vec::new(),
                layers_dir: dir.to_owned(),
                process: bundle::ProcessSpec::default(),
                cgroups: Vec::new(),
                cgroup_path: String::new(),
                oom_score_adj: None,
                log_path,
                stdin: false,
                stdin_once: false,
                foreground: false,
                shared_mounts: false,
                host_dev: None,
                pid_namespace: bundle::PidNamespace::New,
                read_only_root: false,
                read_only_cgroups: false,
                image_devices: false,
                user_namespace: None,
                boot_id: String::new(),
                purpose: bundle::Purpose::Workload,
            },
            listener: UnixListener::bind(dir.join("shim.sock")).unwrap(),
            signals: syscalls::pipe().unwrap().0,
            processes: Vec::new(),
            clients: Vec::new(),
            next_number: 2,
            created_at: Instant::now(),
            exit_code: None,
            exit_recorded_at: None,
            awaits_attach: false,
            has_missed_attach: false,
        }
    }

    /// Adds an exited process whose drain timeout has passed. Returns the number of unread bytes of
    /// its output, and the write end of the pipe, which a child process would hold open.
    fn add_exited_process(server: &mut ShimServer, number: u32) -> (usize, OwnedFd) {
        let (pipe, write_end) = syscalls::pipe().unwrap();
        syscalls::set_nonblocking(&pipe).unwrap();
        syscalls::set_nonblocking(&write_end).unwrap();
        let unread = syscalls::write_some(&write_end, &[b'x'; 64 * 1024])
            .unwrap()
            .unwrap();
        server.add_process(number, 0, ContainerIo::default(), false);
        let process = server.processes.last_mut().unwrap();
        process.streams.stdout = Some(pipe);
        process.exit_code = Some(0);
        process.drain_until = Some(Instant::now());
        (unread, write_end)
    }

    #[test]
    fn slow_client_gets_complete_output_of_exited_process() {
        let dir = tempfile::tempdir().unwrap();
        let mut server = server(dir.path());
        let (unread, _write_end) = add_exited_process(&mut server, 1);
        let (ours, mut client) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let mut outbox = Vec::new();
        protocol::put(&mut outbox, FrameType::Stdout, &vec![b'x'; EXEC_BACKLOG]);
        let fd = ours.into();
        let state = ConnectionState::Exec(1);
        server.clients.push(ShimClientConnection {
            fd,
            inbox: Vec::new(),
            outbox,
            state,
            kill_on_close: false,
        });
        assert!(!server.may_read_output(1), "the client is slow");

        server.finish_exited(&mut [0; 1024]);
        assert!(server.processes.is_empty());
        let ShimClientConnection { fd, outbox, .. } = server.clients.remove(0);
        drop(fd);
        let mut sent = Vec::new();
        client.read_to_end(&mut sent).unwrap();
        sent.extend_from_slice(&outbox);
        let mut rest = &sent[..];
        let mut output = 0;
        let mut end = None;
        while let ParseResult::Frame(kind, payload, used) = protocol::parse(rest) {
            match kind {
                FrameType::Stdout => output += payload.len(),
                _ => end = Some((kind, payload)),
            }
            rest = &rest[used..];
        }
        assert_eq!(output, EXEC_BACKLOG + unread);
        assert_eq!(end, Some((FrameType::Exit, &0_i32.to_le_bytes()[..])));
    }

    /// Adds a client, and returns the agent's end.
    fn add_client(server: &mut ShimServer, state: ConnectionState) -> UnixStream {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let fd = ours.into();
        server.clients.push(ShimClientConnection {
            fd,
            inbox: Vec::new(),
            outbox: Vec::new(),
            state,
            kill_on_close: false,
        });
        theirs
    }

    #[test]
    fn shim_stays_until_a_slow_client_has_all_output() {
        let dir = tempfile::tempdir().unwrap();
        let mut server = server(dir.path());
        let _client = add_client(&mut server, ConnectionState::Done);
        server.clients[0].outbox = b"unsent".to_vec();
        server.exit_code = Some(0);
        server.exit_recorded_at = Instant::now().checked_sub(DRAIN_TIMEOUT);
        assert!(!server.should_exit());
        assert_eq!(server.timeout(), -1);

        server.clients.clear();
        assert!(server.should_exit());
    }

    #[test]
    fn shim_waits_for_clients_if_exit_record_cannot_be_written() {
        for is_writable in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            if !is_writable {
                // The directory blocks the exit record.
                std::fs::create_dir(dir.path().join(bundle::EXITED_FILE)).unwrap();
            }
            let mut server = server(dir.path());
            let _write_end = add_exited_process(&mut server, 0);
            server.finish_exited(&mut [0; 1024]);
            assert_eq!(server.should_exit(), is_writable);
        }
    }

    #[test]
    fn log_has_complete_output_of_exited_container() {
        let dir = tempfile::tempdir().unwrap();
        let mut server = server(dir.path());
        let (unread, _write_end) = add_exited_process(&mut server, 0);
        server.finish_exited(&mut [0; 1024]);
        let log = std::fs::read_to_string(dir.path().join("0.log")).unwrap();
        assert_eq!(log.matches('x').count(), unread);
    }

    #[test]
    fn exited_foreground_container_waits_for_a_client_or_a_signal() {
        for request in [FrameType::Attach, FrameType::Signal] {
            let dir = tempfile::tempdir().unwrap();
            let mut server = server(dir.path());
            server.config.foreground = true;
            server.awaits_attach = true;
            let (unread, _write_end) = add_exited_process(&mut server, 0);
            server.finish_exited(&mut [0; 1024]);
            assert!(server.exit_recorded_at.is_none() && !server.may_read_output(0));
            assert!(server.timeout() > 60_000);

            let mut client = add_client(&mut server, ConnectionState::Request);
            server.handle_request(0, request, &[protocol::VERSION]);
            server.finish_exited(&mut [0; 1024]);
            assert!(server.exit_recorded_at.is_some());

            let ShimClientConnection {
                fd,
                outbox: mut sent,
                ..
            } = server.clients.remove(0);
            drop(fd);
            client.read_to_end(&mut sent).unwrap();
            let expected = if request == FrameType::Attach {
                unread
            } else {
                0
            };
            assert_eq!(sent.iter().filter(|byte| **byte == b'x').count(), expected);
            assert_eq!(std::fs::read(dir.path().join("0.log")).unwrap(), b"");
        }
    }

    #[test]
    fn foreground_container_ends_if_no_client_attaches() {
        let dir = tempfile::tempdir().unwrap();
        let mut server = server(dir.path());
        server.awaits_attach = true;
        let (_, _write_end) = add_exited_process(&mut server, 0);
        for (waited, has_ended) in [(DRAIN_TIMEOUT, false), (ATTACH_TIMEOUT, true)] {
            server.check_attach_timeout(server.created_at + waited);
            server.finish_exited(&mut [0; 1024]);
            assert_eq!(server.exit_recorded_at.is_some(), has_ended);
        }
    }
}
