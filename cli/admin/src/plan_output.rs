//! The flag `--output` of commands that have `--dry-run`, and the printing of their plans.

use clap::Args;
use command_plan::Plan;
use kubectl::error::Result;
use kubectl::printers::{print_line, write_json};

/// Flag for the format of a plan. The command must have a flag `dry_run`.
#[derive(Args, Clone, Debug)]
pub struct PlanOutputArgs {
    /// Output format of the plan of --dry-run
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"], requires = "dry_run")]
    output: Option<String>,
}

impl PlanOutputArgs {
    /// Returns whether the plan is printed as JSON.
    pub fn is_json(&self) -> bool {
        self.output.is_some()
    }

    /// Prints a plan to stdout, as one JSON document or as [`Plan::lines`].
    pub fn print(&self, plan: &Plan) -> Result<()> {
        if self.is_json() {
            write_json(&serde_json::json!(plan), &mut std::io::stdout().lock())
        } else {
            plan.lines().iter().try_for_each(|line| print_line(line))
        }
    }
}
