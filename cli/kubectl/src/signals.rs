//! Signals that end a command, for commands that must clean up first.

/// Exit status after SIGINT, as in shells.
const INTERRUPTED: u8 = 130;

/// Handlers of the signals that would end the process.
#[cfg(unix)]
pub struct Signals([tokio::signal::unix::Signal; 3]);

/// Handler of Ctrl-C.
#[cfg(windows)]
pub struct Signals(tokio::signal::windows::CtrlC);

// === impl Signals ===

#[cfg(unix)]
impl Signals {
    /// Installs the handlers. They stay until the process ends.
    pub fn new() -> std::io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};
        Ok(Self([
            signal(SignalKind::hangup())?,
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
        ]))
    }

    /// Waits for a signal, and returns the exit status for it: 128 and its number.
    pub async fn next(&mut self) -> u8 {
        let [hangup, interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = hangup.recv() => 129,
            _ = interrupt.recv() => INTERRUPTED,
            _ = terminate.recv() => 143,
        }
    }
}

#[cfg(windows)]
impl Signals {
    /// Installs the handlers. They stay until the process ends.
    pub fn new() -> std::io::Result<Self> {
        tokio::signal::windows::ctrl_c().map(Self)
    }

    /// Waits for Ctrl-C, and returns the exit status for it.
    pub async fn next(&mut self) -> u8 {
        self.0.recv().await;
        INTERRUPTED
    }
}
