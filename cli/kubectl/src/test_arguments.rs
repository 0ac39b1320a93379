//! Arguments of commands for tests.

/// Parses arguments that are separated by spaces.
pub fn parse<T: clap::Args>(line: &str) -> T {
    let command = T::augment_args(clap::Command::new("orlop").no_binary_name(true));
    T::from_arg_matches(
        &command
            .try_get_matches_from(line.split_whitespace())
            .unwrap(),
    )
    .unwrap()
}
