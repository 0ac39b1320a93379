//! Runs the user's editor.

use super::error::{Error, Result, message};

/// Opens the text in the user's editor. Returns the edited text.
pub fn edit_text(text: &str) -> Result<String> {
    use std::io::Write as _;
    let mut file = tempfile::Builder::new()
        .prefix("orlop-edit-")
        .suffix(".yaml")
        .tempfile()?;
    file.write_all(text.as_bytes())?;
    // On Windows, an editor cannot replace a file that is open.
    let path = file.into_temp_path();
    let editor = ["KUBE_EDITOR", "EDITOR"]
        .iter()
        .find_map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()));
    let editor = editor.unwrap_or_else(|| if cfg!(windows) { "notepad" } else { "vi" }.to_owned());
    let script = format!("{editor} \"$1\"");
    let (shell, arguments) = if cfg!(windows) {
        (
            "cmd",
            ["/C"]
                .into_iter()
                .chain(editor.split_whitespace())
                .collect(),
        )
    } else {
        ("sh", vec!["-c", &script, "sh"])
    };
    let status = std::process::Command::new(shell)
        .args(arguments)
        .arg(&path)
        .status()
        .map_err(|error| {
            Error::Message(format!(
                "there was a problem with the editor \"{editor}\": {error}"
            ))
        })?;
    if !status.success() {
        return message(format!("there was a problem with the editor \"{editor}\""));
    }
    Ok(std::fs::read_to_string(&path)?)
}

/// Returns the text with CRLF line endings if `is_windows` is set.
pub fn with_line_endings(text: String, is_windows: bool) -> String {
    if is_windows {
        text.replace('\n', "\r\n")
    } else {
        text
    }
}
