//! Flags of all commands that print objects, and the printer that obeys them.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use serde_json::Value;

use super::error::Result;
use super::flag_help;
use super::printers::{OutputFormat, list_of, name_of, print_line, without_managed_fields};

/// Whether stdout already has a YAML document.
static HAS_PRINTED: AtomicBool = AtomicBool::new(false);

/// Flags that select the output format.
#[derive(Args, Clone, Debug, Default)]
pub struct PrintArgs {
    /// Output format.
    #[arg(short, long, value_name = "FORMAT", help = flag_help::OUTPUT)]
    pub output: Option<String>,
    /// Template, or its file, for -o go-template, go-template-file, jsonpath or jsonpath-file. Alone: a Go template
    #[arg(long, value_name = "TEMPLATE")]
    template: Option<String>,
    /// With false, a template fails if it names a field that the object lacks. Default: true
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    allow_missing_template_keys: Option<bool>,
    /// Include metadata.managedFields in the output
    #[arg(long)]
    show_managed_fields: bool,
}

/// Prints objects to stdout.
#[derive(Debug)]
pub struct ObjectPrinter {
    /// Format; a table if none was requested.
    pub format: OutputFormat,
    /// Whether to print `metadata.managedFields`.
    pub show_managed_fields: bool,
}

/// Makes a flag of [`PrintArgs`] valid in subcommands, too. Returns other flags unchanged. For `mut_args`.
pub fn in_subcommands(flag: clap::Arg) -> clap::Arg {
    match flag.get_id().as_str() {
        "output" | "template" | "allow_missing_template_keys" | "show_managed_fields" => {
            flag.global(true)
        }
        _ => flag,
    }
}

// === impl PrintArgs ===

impl PrintArgs {
    /// Returns the printer. Commands call it first, so that an invalid format changes nothing.
    pub fn printer(&self) -> Result<ObjectPrinter> {
        let allow_missing_keys = self.allow_missing_template_keys.unwrap_or(true);
        let template = self.template.as_deref();
        let format =
            OutputFormat::with_template(self.output.as_deref(), template, allow_missing_keys)?;
        Ok(ObjectPrinter {
            format,
            show_managed_fields: self.show_managed_fields,
        })
    }
}

// === impl ObjectPrinter ===

impl ObjectPrinter {
    /// Whether the command prints its usual table or message, and not objects.
    pub fn is_table(&self) -> bool {
        self.format.is_table()
    }

    /// Prints an object or a list. YAML documents after the first one start with a separator.
    pub fn print(&self, mut value: Value) -> Result<()> {
        if !self.show_managed_fields {
            without_managed_fields(&mut value);
        }
        let mut out = std::io::stdout().lock();
        if matches!(self.format, OutputFormat::Yaml) && HAS_PRINTED.swap(true, Ordering::Relaxed) {
            writeln!(out, "---")?;
        }
        self.format.print(&value, &mut out)?;
        Ok(out.flush()?)
    }

    /// Prints nothing, one object, or a list of several.
    pub fn print_all(&self, mut objects: Vec<Value>) -> Result<()> {
        match objects.len() {
            0 => Ok(()),
            1 => self.print(objects.remove(0)),
            _ => self.print(list_of(objects)),
        }
    }

    /// Prints the object if a format was requested; otherwise its name and `result`, such as `scaled`.
    pub fn print_result(&self, object: Value, result: &str) -> Result<()> {
        if self.is_table() {
            print_line(&format!("{} {result}", name_of(&object)))
        } else {
            self.print(object)
        }
    }
}
