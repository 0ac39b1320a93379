//! Flags that select the backups to keep.

use std::num::NonZeroUsize;

use backup_core::retention::Retention;
use clap::Args;

/// Flags that select the backups to keep.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RetentionArgs {
    /// Keep the newest N backups of this cluster. Backups that no --keep flag names are deleted, unless they have the
    /// last data of a volume
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Keep all backups of the N hours before the newest one
    #[arg(long, value_name = "N")]
    keep_hours: Option<usize>,
    /// Keep the last backup of each of the last N days that have one
    #[arg(long, value_name = "N")]
    keep_daily: Option<usize>,
    /// Keep the last backup of each of the last N weeks that have one
    #[arg(long, value_name = "N")]
    keep_weekly: Option<usize>,
    /// Keep the last backup of each of the last N months that have one
    #[arg(long, value_name = "N")]
    keep_monthly: Option<usize>,
}

impl RetentionArgs {
    /// Returns what the flags alone keep; `None` if there is none.
    pub fn retention(&self) -> Option<Retention> {
        (*self != Self::default()).then(|| self.applied_to(NonZeroUsize::MIN.into()))
    }

    /// Returns `previous` with the numbers of the flags. `--keep` replaces all of it.
    pub fn applied_to(&self, previous: Retention) -> Retention {
        let base = self.keep.map_or(previous, Retention::from);
        Retention {
            last: base.last,
            hours: self.keep_hours.unwrap_or(base.hours),
            daily: self.keep_daily.unwrap_or(base.daily),
            weekly: self.keep_weekly.unwrap_or(base.weekly),
            monthly: self.keep_monthly.unwrap_or(base.monthly),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: RetentionArgs,
    }

    fn parse(flags: &str) -> RetentionArgs {
        Line::parse_from(["create"].into_iter().chain(flags.split_whitespace())).flags
    }

    #[test]
    fn flags_change_only_their_own_number_unless_there_is_keep() {
        let applied = |flags| {
            parse(flags)
                .applied_to(Retention::DEFAULT)
                .flags()
                .join(" ")
        };
        assert_eq!(
            applied("--keep-daily 14 --keep-weekly 0"),
            "--keep=1 --keep-hours=24 --keep-daily=14 --keep-monthly=6"
        );
        assert_eq!(
            applied("--keep 3 --keep-monthly 2"),
            "--keep=3 --keep-monthly=2"
        );

        assert_eq!(parse("").retention(), None);
        assert_eq!(
            parse(&Retention::DEFAULT.flags().join(" ")).retention(),
            Some(Retention::DEFAULT)
        );
    }
}
