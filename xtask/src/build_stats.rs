//! `cargo xtask build-stats`: builds the release from nothing, prints the CPU time and code size of each crate, and
//! compares them with the recorded ones.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::{cargo, dependency_rules, sources};

/// Path of the recorded figures. A commit that updates them explains the growth.
const RECORD: &str = "xtask/build-stats.tsv";
/// Environment variable with the path of the log. If it is set, cargo has started this program to run the compiler.
pub const LOG_VARIABLE: &str = "ORLOP_BUILD_STATS_LOG";

/// Row with the sum of all crates of other projects.
const LIBRARIES: &str = "(libraries)";
/// Row with the CPU time of the whole build, and the size of the executable.
const TOTAL: &str = "(total)";

/// Maximum size of the executable.
const MAX_BYTES: u64 = 125_000_000;
/// Factor by which code may exceed its recorded size.
const MAX_SIZE_GROWTH: f64 = 1.05;
/// Growth that is always accepted, so that small crates can change.
const NEGLIGIBLE_BYTES: u64 = 100_000;
/// Factor by which the CPU time may exceed the recorded one. It varies more between runs than the size.
const MAX_TIME_GROWTH: f64 = 1.15;

/// Cost of a crate.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Cost {
    /// CPU time of the compiler.
    seconds: f64,
    /// Size of the machine code and constants, before the linker removes what is not used.
    bytes: u64,
}

/// Costs by name of the package, with the rows [`LIBRARIES`] and [`TOTAL`].
type Table = BTreeMap<String, Cost>;

/// `build-stats [--record]`. Returns what has grown, one line each.
pub fn run(arguments: &[String]) -> Result<Vec<String>> {
    let should_record = match arguments {
        [] => false,
        [flag] if flag == "--record" => true,
        _ => bail!("expected no arguments, or --record"),
    };
    let measured = measure(&sources::target_dir().join("build-stats"))?;
    print!("{}", display(&measured));

    let path = sources::root().join(RECORD);
    if should_record {
        fs::write(&path, serialize(&measured)).with_context(|| format!("cannot write {RECORD}"))?;
    }
    let recorded = fs::read_to_string(&path).with_context(|| format!("cannot read {RECORD}"))?;
    Ok(violations(&parse(&recorded)?, &measured))
}

/// Runs the compiler for cargo, and appends its CPU time to the log. Returns whether it has succeeded.
pub fn run_compiler(log: &Path, command: &[OsString]) -> Result<bool> {
    let (compiler, arguments) = command.split_first().context("cargo named no compiler")?;
    let status = Command::new(compiler)
        .args(arguments)
        .status()
        .context("cannot start the compiler")?;

    // Cargo names no package when it only asks the compiler for its version and targets.
    if let Ok(package) = std::env::var("CARGO_PKG_NAME") {
        let line = format!("{package}\t{}\t0\n", children_cpu_seconds());
        let file = OpenOptions::new().create(true).append(true).open(log);
        let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
        written.with_context(|| format!("cannot write {}", log.display()))?;
    }
    Ok(status.success())
}

/// Returns the CPU time of all child processes that have exited, and of their children.
fn children_cpu_seconds() -> f64 {
    // SAFETY: `rusage` consists of integers, for which zero is valid.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is valid. With these arguments, the call cannot fail.
    unsafe { libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage) };

    let seconds = |time: libc::timeval| time.tv_sec as f64 + time.tv_usec as f64 / 1e6;
    seconds(usage.ru_utime) + seconds(usage.ru_stime)
}

/// Runs `cargo build --release` in the emptied directory `target`.
fn measure(target: &Path) -> Result<Table> {
    if target.exists() {
        fs::remove_dir_all(target)
            .with_context(|| format!("cannot remove {}", target.display()))?;
    }
    fs::create_dir_all(target).with_context(|| format!("cannot create {}", target.display()))?;

    let log = target.join("compilers.tsv");
    let mut build = cargo::command(&["build", "--release"]);
    build
        .env("CARGO_TARGET_DIR", target)
        .env("RUSTC_WRAPPER", std::env::current_exe()?)
        .env(LOG_VARIABLE, &log);
    let before = children_cpu_seconds();
    let artifacts = cargo::artifacts(build)?;
    let seconds = children_cpu_seconds() - before;

    let metadata = dependency_rules::metadata()?;
    let mut packages =
        parse(&fs::read_to_string(&log).context("cannot read the times of the compiler")?)?;
    for artifact in &artifacts {
        let Some(library) = artifact
            .filenames
            .iter()
            .find(|it| it.extension() == Some("rlib"))
        else {
            continue;
        };
        let name = metadata[&artifact.package_id].name.to_string();
        packages.entry(name).or_default().bytes += code_size(library.as_std_path())?;
    }

    let mut table = Table::new();
    for (name, cost) in packages {
        let is_own = metadata
            .workspace_packages()
            .iter()
            .any(|package| *package.name == name);
        table
            .entry(if is_own { name } else { LIBRARIES.to_owned() })
            .or_default()
            .add(cost);
    }
    let executable =
        PathBuf::from(cargo::binary(&artifacts, "orlop").context("cargo did not build orlop")?);
    let bytes = executable
        .metadata()
        .with_context(|| format!("cannot read {}", executable.display()))?
        .len();
    table.insert(TOTAL.to_owned(), Cost { seconds, bytes });
    Ok(table)
}

/// Returns the size of the read-only sections of all objects in a library.
fn code_size(library: &Path) -> Result<u64> {
    let output = Command::new("size").arg("--totals").arg(library).output();
    let output = output.context("cannot start size (Debian package: binutils)")?;
    let text = String::from_utf8_lossy(&output.stdout);

    let totals = text.lines().find(|line| line.ends_with("(TOTALS)"));
    let bytes = totals.and_then(|line| line.split_whitespace().next()?.parse().ok());
    bytes.with_context(|| {
        format!(
            "size {}: {}",
            library.display(),
            String::from_utf8_lossy(&output.stderr)
        )
    })
}

fn violations(recorded: &Table, measured: &Table) -> Vec<String> {
    let advice =
        "reduce it, or run `cargo xtask build-stats --record` and explain it in the commit";
    let cost = |table: &Table, name: &str| table.get(name).copied().unwrap_or_default();

    let mut found = Vec::new();
    for (name, now) in measured {
        let before = cost(recorded, name).bytes;
        if now.bytes as f64 > before as f64 * MAX_SIZE_GROWTH
            && now.bytes > before + NEGLIGIBLE_BYTES
        {
            found.push(format!(
                "{name}: the code has grown from {before} to {} bytes; {advice}",
                now.bytes
            ));
        }
    }

    // Hosts differ in speed, so the time is measured in multiples of that of the libraries.
    let relative_time = |table| cost(table, TOTAL).seconds / cost(table, LIBRARIES).seconds;
    let growth = relative_time(measured) / relative_time(recorded);
    if growth > MAX_TIME_GROWTH {
        found.push(format!(
            "the build takes {:.0} % more CPU time; {advice}",
            (growth - 1.0) * 100.0
        ));
    }

    if cost(measured, TOTAL).bytes > MAX_BYTES {
        found.push(format!(
            "the executable exceeds its budget of {} MB",
            MAX_BYTES / 1_000_000
        ));
    }
    found
}

/// Returns the table for a terminal, with the slowest crates first.
fn display(table: &Table) -> String {
    let mut rows = Vec::from_iter(table);
    rows.sort_by(|(_, a), (_, b)| b.seconds.total_cmp(&a.seconds));

    let row = |(name, cost): (&String, &Cost)| {
        format!(
            "{:7.0} {:8.2}  {name}\n",
            cost.seconds,
            cost.bytes as f64 / 1e6
        )
    };
    format!(
        "  CPU s       MB  CRATE\n{}",
        rows.into_iter().map(row).collect::<String>()
    )
}

fn serialize(table: &Table) -> String {
    let rows = table
        .iter()
        .map(|(name, cost)| format!("{name}\t{:.1}\t{}\n", cost.seconds, cost.bytes));
    format!(
        "# Written by `cargo xtask build-stats --record`: crate, CPU seconds, bytes.\n{}",
        String::from_iter(rows)
    )
}

/// Parses lines with a name, seconds and bytes. Adds up those with the same name.
fn parse(text: &str) -> Result<Table> {
    let mut table = Table::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let [name, seconds, bytes] = line.split('\t').collect::<Vec<_>>()[..] else {
            bail!("expected a name, seconds and bytes, found `{line}`");
        };
        let seconds = seconds
            .parse()
            .with_context(|| format!("invalid seconds in `{line}`"))?;
        let bytes = bytes
            .parse()
            .with_context(|| format!("invalid bytes in `{line}`"))?;
        table
            .entry(name.to_owned())
            .or_default()
            .add(Cost { seconds, bytes });
    }
    ensure!(!table.is_empty(), "there are no figures");
    Ok(table)
}

// === impl Cost ===

impl Cost {
    fn add(&mut self, other: Cost) {
        self.seconds += other.seconds;
        self.bytes += other.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORDED: &str =
        "(libraries)\t600\t40000000\n(total)\t1800\t100000000\nlarge\t90\t9000000\nsmall\t1\t900\n";

    /// Returns the violations of a build whose figures differ from the recorded ones in these places.
    fn check(changes: &[(&str, &str)]) -> Vec<String> {
        let measured = changes
            .iter()
            .fold(RECORDED.to_owned(), |text, (from, to)| {
                text.replace(from, to)
            });
        violations(&parse(RECORDED).unwrap(), &parse(&measured).unwrap())
    }

    #[test]
    fn small_growth_and_a_slow_host_are_accepted() {
        assert_eq!(
            check(&[("9000000", "9400000"), ("\t900\n", "\t90000\n")]),
            [""; 0]
        );
        assert_eq!(check(&[("\t600\t", "\t1200\t"), ("1800", "3600")]), [""; 0]);
    }

    #[test]
    fn growth_of_code_or_time_is_a_violation() {
        assert!(check(&[("9000000", "9500000")])[0].starts_with("large: the code has grown"));
        assert!(check(&[("large", "added")])[0].starts_with("added: the code has grown from 0"));
        assert!(check(&[("1800", "2160")])[0].starts_with("the build takes 20 % more"));
    }

    #[test]
    fn recording_does_not_raise_the_budget() {
        let table = parse(&RECORDED.replace("100000000", "126000000")).unwrap();
        assert_eq!(
            violations(&table, &table),
            ["the executable exceeds its budget of 125 MB"]
        );
    }

    #[test]
    fn table_is_read_as_it_was_written() {
        let table = parse(RECORDED).unwrap();
        assert_eq!(parse(&serialize(&table)).unwrap(), table);
        assert!(parse("name\t1\n").is_err() && parse("").is_err());
    }
}
