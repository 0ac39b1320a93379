//! Registration of commands.

/// Defines the commands of one group of `orlop --help`.
///
/// Each line registers a command: its name, its arguments ([`clap::Args`], whose doc comment is the description in the
/// help), and the function that runs it. Help, shell completion and dispatch follow from this line.
///
/// A function of another crate must return a [`RunningCommand`](crate::RunningCommand). The body of an `async fn` would
/// be compiled in the crate that uses this macro.
#[macro_export]
macro_rules! commands {
    ($(#[$attribute:meta])* $group:ident { $($(#[cfg($condition:meta)])? $name:ident($arguments:ty) => $run:path,)+ }) => {
        $(#[$attribute])*
        #[derive(Debug, clap::Subcommand)]
        #[allow(missing_docs, reason = "the description of a command belongs to its arguments")]
        pub enum $group {
            $($(#[cfg($condition)])? $name(Box<$arguments>),)+
        }

        impl $group {
            /// Runs the command, prints its errors and returns its exit status.
            pub fn run(&self) -> std::process::ExitCode {
                // Without `dyn`, the compiler would combine all commands into one state machine.
                let running: $crate::RunningCommand<'_> = match self {
                    $($(#[cfg($condition)])? Self::$name(arguments) => Box::pin($run(arguments)),)+
                };
                $crate::block_on(running)
            }
        }
    };
}
