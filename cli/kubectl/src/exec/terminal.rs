//! Raw mode and size of the user's terminal.

use std::io::{self, IsTerminal as _};

use futures::Stream;
#[cfg(unix)]
use rustix::termios::{self, OptionalActions, Termios};

/// Keeps the terminal in raw mode until it is dropped.
pub struct RawMode {
    #[cfg(unix)]
    original: Termios,
}

// === impl RawMode ===

impl RawMode {
    /// Switches the terminal to raw mode, so that all keys are sent to the container. Returns `None` if stdin is not a
    /// terminal.
    pub fn enter() -> io::Result<Option<Self>> {
        io::stdin().is_terminal().then(Self::enable).transpose()
    }

    #[cfg(unix)]
    fn enable() -> io::Result<Self> {
        let original = termios::tcgetattr(io::stdin())?;
        let mut raw = original.clone();
        raw.make_raw();
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self { original })
    }

    #[cfg(windows)]
    fn enable() -> io::Result<Self> {
        crossterm::terminal::enable_raw_mode().map(|()| Self {})
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // An error means that the terminal is closed.
        #[cfg(unix)]
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.original);
        #[cfg(windows)]
        let _ = crossterm::terminal::disable_raw_mode();
    }
}

/// Asks for a password without showing it. Returns `None` if stdin is not a terminal.
///
/// # Errors
/// When the terminal cannot be read, or the user presses Ctrl-C.
pub fn read_password(prompt: &str) -> io::Result<Option<String>> {
    use std::io::Write as _;
    let Some(raw_mode) = RawMode::enter()? else {
        return Ok(None);
    };
    write!(io::stderr(), "{prompt}")?;
    let password = read_typed_line(io::stdin().lock());
    drop(raw_mode);
    writeln!(io::stderr())?;
    password.map(Some)
}

/// Reads a line from a terminal in raw mode, which does not handle control keys itself.
fn read_typed_line(input: impl io::BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    for byte in input.bytes() {
        match byte? {
            b'\r' | b'\n' => return String::from_utf8(line).map_err(io::Error::other),
            // Ctrl-C and Ctrl-D
            0x03 | 0x04 => break,
            // Ctrl-U
            0x15 => line.clear(),
            // Backspace removes all bytes of a character.
            0x08 | 0x7f => while line.pop().is_some_and(|byte| byte & 0xc0 == 0x80) {},
            byte => line.push(byte),
        }
    }
    Err(io::Error::other("no password was entered"))
}

/// Returns width and height of the terminal.
pub fn size() -> Option<(u16, u16)> {
    #[cfg(unix)]
    let size = termios::tcgetwinsize(io::stdout()).map(|size| (size.ws_col, size.ws_row));
    #[cfg(windows)]
    let size = crossterm::terminal::size();
    size.ok()
}

/// Returns a stream with an item whenever the size may have changed.
#[cfg(unix)]
pub fn resizes() -> io::Result<impl Stream<Item = ()> + Unpin> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut changes = signal(SignalKind::window_change())?;
    Ok(futures::stream::poll_fn(move |context| {
        changes.poll_recv(context)
    }))
}

/// Returns a stream with an item whenever the size may have changed. Windows has no signal for that.
#[cfg(windows)]
pub fn resizes() -> io::Result<impl Stream<Item = ()> + Unpin> {
    let mut interval = tokio::time::interval(std::time::Duration::from_millis(250));
    Ok(futures::stream::poll_fn(move |context| {
        interval.poll_tick(context).map(|_| Some(()))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_keys_edit_and_cancel_a_password() {
        let read = |keys: &str| read_typed_line(keys.as_bytes()).ok();
        assert_eq!(read("x\x15aü\x7fb\r").as_deref(), Some("ab"));
        assert_eq!(read("a\x03\r"), None);
    }
}
