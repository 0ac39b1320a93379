//! Requests from the agent to the shim.

use std::os::fd::AsRawFd;

use super::super::bundle::{self, ExecSpec, ExitRecord, PidNamespace, StartRecord};
use super::super::protocol::{self, FrameType};
use super::super::start::{ContainerIo, StartError};
use super::super::{exec, fork, start, syscalls};
use super::{ConnectionState, INIT_PROCESS, ShimProcess, ShimServer, flush};

impl ShimServer {
    /// Handles the first frame of the client at `index`.
    pub(super) fn handle_request(&mut self, index: usize, kind: FrameType, payload: &[u8]) {
        let Some((&protocol::VERSION, body)) = payload.split_first() else {
            return self.refuse(index, "unknown protocol version");
        };

        match kind {
            FrameType::Start => match self.start() {
                Ok(pid) => {
                    let is_attached = self.config.purpose.is_build_step();
                    let state = if is_attached {
                        ConnectionState::Attached
                    } else {
                        ConnectionState::Done
                    };
                    self.respond(index, FrameType::Ok, pid.to_string().as_bytes(), state)
                }
                Err(error) => self.refuse(index, &error.to_string()),
            },
            FrameType::Signal => {
                let signal = body.first().copied().unwrap_or(libc::SIGKILL as u8);
                self.awaits_attach = false;
                self.signal(i32::from(signal));
                self.respond(index, FrameType::Ok, b"", ConnectionState::Done);
            }
            FrameType::ReopenLog => match self.log.reopen() {
                Ok(()) => self.respond(index, FrameType::Ok, b"", ConnectionState::Done),
                Err(error) => self.refuse(index, &error.to_string()),
            },
            FrameType::Wait => self.respond(index, FrameType::Ok, b"", ConnectionState::Wait),
            FrameType::Attach if self.has_missed_attach => {
                let message = "no client has attached in time, so the output is incomplete";
                self.refuse(index, message)
            }
            FrameType::Attach if self.init_process().is_some() || self.awaits_attach => {
                self.awaits_attach = false;
                self.respond(index, FrameType::Ok, b"", ConnectionState::Attached)
            }
            FrameType::Attach => self.refuse(index, "container is not running"),
            FrameType::Exec => self.exec(index, body),
            _ => self.refuse(index, "invalid request type"),
        }
    }

    /// Sends a frame to a client, and moves its connection to `state`.
    pub(super) fn respond(
        &mut self,
        index: usize,
        kind: FrameType,
        payload: &[u8],
        state: ConnectionState,
    ) {
        let Some(client) = self.clients.get_mut(index) else {
            return;
        };
        protocol::put(&mut client.outbox, kind, payload);
        client.state = state;
        if flush(client).is_err() {
            self.on_disconnect(index);
        }
    }

    /// Responds with an error, and closes the connection.
    fn refuse(&mut self, index: usize, message: &str) {
        self.respond(
            index,
            FrameType::Error,
            message.as_bytes(),
            ConnectionState::Done,
        );
    }

    pub(super) fn init_process(&self) -> Option<&ShimProcess> {
        self.processes
            .iter()
            .find(|process| process.number == INIT_PROCESS && process.exit_code.is_none())
    }

    pub(super) fn signal(&self, signal: i32) {
        if let Some(init) = self.init_process() {
            // SAFETY: the process is our child and has not been reaped, so the pid was not reused.
            unsafe { libc::kill(init.pid, signal) };
        }
        if signal == libc::SIGKILL && self.config.pid_namespace != PidNamespace::New {
            self.kill_cgroup();
        }
    }

    /// Kills all processes of the container. Needed if it shares a PID namespace; otherwise the
    /// kernel does it.
    pub(super) fn kill_cgroup(&self) {
        for dir in &self.config.cgroups {
            crate::cgroup::kill_processes(dir);
        }
    }

    /// Starts the container, and returns the pid of its init process. A repeated request returns
    /// the same pid.
    pub(super) fn start(&mut self) -> Result<i32, StartError> {
        if self.next_number != 0 {
            return self
                .init_process()
                .map(|init| init.pid)
                .ok_or(StartError::Exited);
        }

        self.next_number = 1;
        let (pid, streams, user) = match start::start(&self.dir, &self.config) {
            Ok(started) => started,
            Err(error) => {
                let error = if super::oom_killed(&self.config) {
                    StartError::OomKilled(Box::new(error))
                } else {
                    error
                };
                // Some steps may have succeeded.
                self.kill_cgroup();
                let exited = ExitRecord {
                    start_error: Some(error.to_string()),
                    ..ExitRecord::now(fork::START_FAILED)
                };
                self.record_exit(&exited);
                return Err(error);
            }
        };

        let shim = std::process::id() as i32;
        let started = StartRecord {
            pid,
            pid_start: syscalls::start_time(pid).unwrap_or(0),
            shim,
            shim_start: syscalls::start_time(shim).unwrap_or(0),
            user,
            at: syscalls::now_ns(),
            boot_id: self.config.boot_id.clone(),
        };
        // If this fails, a restarted agent sends the start request again and gets the same
        // response.
        let _ = bundle::write(&self.dir.join(bundle::STARTED_FILE), &started);
        self.add_process(INIT_PROCESS, pid, streams, self.config.process.tty);
        Ok(pid)
    }

    pub(super) fn add_process(&mut self, number: u32, pid: i32, streams: ContainerIo, tty: bool) {
        self.processes.push(ShimProcess {
            number,
            pid,
            streams,
            tty,
            pending_stdin: Vec::new(),
            close_stdin: false,
            exit_code: None,
            drain_until: None,
            termination: None,
        });
    }

    pub(super) fn exec(&mut self, index: usize, body: &[u8]) {
        let request: ExecSpec = match serde_json::from_slice(body) {
            Ok(request) => request,
            Err(error) => {
                return self.refuse(index, &error.to_string());
            }
        };
        let Some(init) = self.init_process().map(|init| init.pid) else {
            return self.refuse(index, "container is not running");
        };
        let Some(client) = self.clients.get(index).map(|client| client.fd.as_raw_fd()) else {
            return;
        };

        let tty = request.tty;
        let kill_on_close = request.kill_on_close;
        match exec::exec(&self.config, init, request, client) {
            Ok((pid, streams)) => {
                let number = self.next_number;
                self.next_number += 1;
                self.add_process(number, pid, streams, tty);
                if let Some(client) = self.clients.get_mut(index) {
                    client.kill_on_close = kill_on_close;
                }
                self.respond(index, FrameType::Ok, b"", ConnectionState::Exec(number));
                // The process may have exited before it was added to the list.
                self.reap();
            }
            Err(error) => self.refuse(index, &error.to_string()),
        }
    }
}
