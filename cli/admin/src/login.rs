//! `orlop login`: creates, lists and revokes the identities of people and CI jobs (ADR 074).

mod ci;

use admin_types::logins::{self, Login};
use clap::{Args, Subcommand};
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Result, message};
use kubectl::help::examples;
use kubectl::printers::print_line;
use kubectl::{RunningCommand, report, tabwriter};

use crate::login_records::{self, Record};
use crate::node::login::{self as personal, PersonalLoginArgs};

/// Get a personal login through SSH, or create, list and revoke logins
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true, after_help = examples(&[
    ("Become an administrator of the cluster of a server", "orlop login root@203.0.113.7"),
    ("Create a kubeconfig for a CI job", "orlop login ci deploy -n shop > ci.kubeconfig"),
    ("End the access of a lost laptop", "orlop login revoke ada@laptop"),
]))]
pub struct LoginArgs {
    #[command(subcommand)]
    command: Option<LoginCommand>,
    #[command(flatten)]
    personal: PersonalLoginArgs,
}

#[derive(Subcommand, Debug)]
enum LoginCommand {
    /// Create a login that can deploy to one namespace, and print its kubeconfig
    Ci(ci::CiLoginArgs),
    /// List logins
    List {
        #[command(flatten)]
        connection: GlobalArgs,
    },
    /// Revoke logins, and close their connections
    Revoke(LoginRevokeArgs),
}

#[derive(Args, Debug)]
struct LoginRevokeArgs {
    /// IDs or names, as shown by `orlop login list`. A name stands for all logins that have it
    #[arg(value_name = "LOGIN", required = true)]
    logins: Vec<String>,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop login`.
pub fn run(arguments: &LoginArgs) -> RunningCommand<'_> {
    Box::pin(async move {
        match &arguments.command {
            None => personal::run(&arguments.personal).await,
            Some(LoginCommand::Ci(arguments)) => ci::run(arguments).await,
            Some(LoginCommand::List { connection }) => list(connection).await,
            Some(LoginCommand::Revoke(arguments)) => revoke(arguments).await,
        }
    })
}

/// Returns a session, all logins, and the one that the session uses.
async fn read(connection: &GlobalArgs) -> Result<(CliSession, Vec<Record>, Option<Login>)> {
    let session = CliSession::open(connection, "orlop").await?;
    let all = login_records::list(&session.client)
        .await
        .map_err(|error| session.connection_error(error))?;
    let own = connection
        .client_certificate()
        .await?
        .as_deref()
        .and_then(Login::of_certificate);
    Ok((session, all, own))
}

async fn list(connection: &GlobalArgs) -> Result<()> {
    let (_, all, own) = read(connection).await?;

    let mut text = "ID\tNAME\tNAMESPACE\tCREATED\tCREATED BY\tCURRENT\n".to_owned();
    for Record {
        login,
        creator,
        created,
    } in &all
    {
        let namespace = login.namespace().unwrap_or("<all>");
        let creator = creator.strip_prefix(logins::USER_PREFIX).unwrap_or(creator);
        let current = if own.as_ref() == Some(login) { "*" } else { "" };
        let id = logins::id(&login.uid);
        text.push_str(&format!(
            "{id}\t{}\t{namespace}\t{created}\t{creator}\t{current}\n",
            login.name()
        ));
    }
    tabwriter::align(&text, tabwriter::TABLE)
        .lines()
        .try_for_each(print_line)
}

async fn revoke(arguments: &LoginRevokeArgs) -> Result<()> {
    let (session, all, own) = read(&arguments.connection).await?;
    for login in select(&all, &arguments.logins, own.as_ref())? {
        login_records::revoke(&session.client, login).await?;
        report!(
            "login {} ({}) revoked",
            logins::id(&login.uid),
            login.name()
        );
    }

    report!(
        "warning: what a login has read or created stays valid, such as Secrets and tokens of service accounts; if it has leaked, replace those"
    );
    Ok(())
}

fn is_named(login: &Login, word: &str) -> bool {
    [logins::id(&login.uid), login.name(), login.user.as_str()].contains(&word)
}

/// Returns the logins that `words` name. The caller's own one is last, because no request succeeds after it is revoked.
fn select<'a>(all: &'a [Record], words: &[String], own: Option<&Login>) -> Result<Vec<&'a Login>> {
    let mut selected: Vec<&Login> = all.iter().map(|record| &record.login).collect();
    if let Some(unknown) = words
        .iter()
        .find(|word| !selected.iter().any(|login| is_named(login, word)))
    {
        return message(format!(
            "there is no login {unknown:?}, so none was revoked; see `orlop login list`"
        ));
    }

    selected.retain(|login| words.iter().any(|word| is_named(login, word)));
    selected.sort_by_key(|login| own == Some(*login));
    Ok(selected)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        login: LoginArgs,
    }

    #[test]
    fn first_word_is_a_destination_or_a_subcommand() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' ')).map(|cli| cli.login.command);
        assert!(matches!(
            parse("login root@a --name ada --address b"),
            Ok(None)
        ));
        assert!(matches!(
            parse("login list --context a"),
            Ok(Some(LoginCommand::List { .. }))
        ));
        assert!(matches!(
            parse("login ci a -n shop"),
            Ok(Some(LoginCommand::Ci(_)))
        ));
        assert!(
            matches!(parse("login ci a -n shop --previews"), Ok(Some(LoginCommand::Ci(it))) if it.previews)
        );
        assert!(parse("login").is_err());
    }

    #[test]
    fn name_selects_all_its_logins_and_the_own_one_last() {
        let all = [("ada", "0-a"), ("ada", "0-b"), ("shop:ada", "0-c")].map(|(name, uid)| Record {
            login: Login {
                user: format!("{}{name}", logins::USER_PREFIX),
                uid: uid.to_owned(),
            },
            creator: String::new(),
            created: String::new(),
        });
        let check = |words: &str| {
            let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
            let selected = select(&all, &words, Some(&all[0].login)).ok()?;
            Some(
                selected
                    .iter()
                    .map(|login| logins::id(&login.uid))
                    .collect::<String>(),
            )
        };

        assert_eq!(check("ada").as_deref(), Some("ba"));
        assert_eq!(check("b shop:ada c").as_deref(), Some("bc"));
        assert_eq!(check("ada nobody"), None);
    }
}
