//! Registration of the commands that deploy applications.

kubectl::commands! {
    /// Commands for applications, in the order of `orlop --help`.
    AppCommand {
        Deploy(deploy::DeployArgs) => deploy::run,
        Compose(deploy::compose::ComposeArgs) => deploy::compose::run,
        Env(deploy::env::EnvArgs) => deploy::env::run,
    }
}
