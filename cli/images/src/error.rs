//! Conversion of the errors of this crate to command errors.

use kubectl::error::Error;

/// Converts an error to a message with its causes. An error of kubectl without context stays as it is.
pub fn command_error(error: anyhow::Error) -> Error {
    if error
        .chain()
        .next()
        .is_some_and(|outermost| outermost.is::<Error>())
    {
        return error.downcast().unwrap_or_else(command_message);
    }
    command_message(error)
}

fn command_message(error: anyhow::Error) -> Error {
    Error::Message(format!("{error:#}"))
}

/// Runs a task until it ends or a signal arrives. In that case it is dropped, which removes its temporary files.
pub async fn until_signal<T>(task: impl Future<Output = anyhow::Result<T>>) -> Result<T, Error> {
    let mut signals = kubectl::signals::Signals::new()?;
    tokio::select! {
        result = Box::pin(task) => result.map_err(command_error),
        code = signals.next() => {
            kubectl::report!("cancelled");
            Err(Error::Exit(code))
        }
    }
}
