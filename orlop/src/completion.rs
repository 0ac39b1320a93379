//! `orlop completion`: prints a script for shell completion.

use std::io::Write as _;

use clap::{Args, CommandFactory as _};
use clap_complete::Shell;
use kubectl::error::Result;
use kubectl::help::examples;

/// First argument with which the scripts ask for candidates. The words of the command line follow.
pub const CANDIDATES_COMMAND: &str = "__complete";

/// Bash splits words at `=` and `:`, and replaces only the last part.
const BASH: &str = r#"_orlop() {
    local line=${COMP_LINE:0:COMP_POINT} words candidate
    read -ra words <<< "$line"
    [[ $line == *' ' ]] && words+=('')
    local last=${words[${#words[@]}-1]}
    local typed=${last%"${last##*[=:]}"}
    COMPREPLY=()
    while IFS= read -r candidate; do
        COMPREPLY+=("${candidate#"$typed"}")
    done < <(orlop __complete "${words[@]:1}" 2>/dev/null </dev/null)
}
complete -o default -F _orlop orlop
"#;

const ZSH: &str = r#"#compdef orlop
_orlop() {
    local -a candidates=(${(f)"$(orlop __complete "${(@)words[2,CURRENT]}" 2>/dev/null </dev/null)"})
    if (( $#candidates )); then compadd -a candidates; else _files; fi
}
if [[ $funcstack[1] == _orlop ]]; then _orlop "$@"; else compdef _orlop orlop; fi
"#;

const FISH: &str = r#"function __orlop_candidates
    set -l words (commandline -opc)
    set -e words[1]
    set -l last (commandline -ct)
    orlop __complete $words "$last" 2>/dev/null </dev/null | string match -r '.+'; or __fish_complete_path "$last"
end
complete -c orlop -f -a '(__orlop_candidates)'
"#;

/// Print the script for shell completion
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Complete commands, flags and names in this bash", "source <(orlop completion bash)"),
]))]
pub struct CompletionArgs {
    /// Shell
    shell: Shell,
}

/// Runs `orlop completion`.
pub async fn run(arguments: &CompletionArgs) -> Result<()> {
    let mut script = Vec::new();
    match arguments.shell {
        Shell::Bash => script.extend(BASH.bytes()),
        Shell::Zsh => script.extend(ZSH.bytes()),
        Shell::Fish => script.extend(FISH.bytes()),
        shell => clap_complete::generate(shell, &mut crate::Cli::command(), "orlop", &mut script),
    }
    Ok(std::io::stdout().lock().write_all(&script)?)
}

/// Prints the candidates for the last argument of the process.
pub fn print_candidates() -> std::process::ExitCode {
    let words: Vec<String> = std::env::args_os()
        .skip(2)
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    kubectl::block_on(kubectl::completion::run(crate::Cli::command(), &words))
}
