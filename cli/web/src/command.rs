//! Flags and start of `orlop ui`, `orlop ui serve` and `orlop ui link`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use admin_commands::local_error;
use api::flag_duration::parse_duration;
use clap::{Args, Subcommand};
use client::Client;
use client::core::object::RestMapping;
use explain_types::shell::quote;
use http::Method;
use k8s_openapi::api::core::v1::ServiceAccount;
use kubectl::client_config::{CliSession, GlobalArgs, text_at};
use kubectl::error::{Error, Result, message};
use kubectl::printers::print_line;
use kubectl::{RunningCommand, report};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use url::Url;

use crate::listener::{self, TlsFiles};
use crate::login::oidc::{OidcArgs, Provider};
use crate::login::{Logins, https};
use crate::server::{Server, Team};
use crate::session::Session;

/// Open the web page of the cluster
///
/// The page is served on this computer until you press Ctrl-C, and acts with your kubeconfig.
#[derive(Args, Clone, Debug)]
pub struct UiArgs {
    /// Port on 127.0.0.1; 0 chooses a free one
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Only print the link, without opening a browser
    #[arg(long)]
    no_browser: bool,
    #[command(subcommand)]
    command: Option<UiCommand>,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand, Clone, Debug)]
enum UiCommand {
    Serve(Box<ServeArgs>),
    Link(LinkArgs),
}

/// Serve the web page to a team, under a hostname of its own
///
/// Each user logs in with OpenID Connect or a one-time link. Only the address and the CA of the API server are taken from
/// the kubeconfig, never its credentials.
#[derive(Args, Clone, Debug)]
struct ServeArgs {
    /// URL at which users reach the page, such as https://cluster.example.com
    #[arg(long, value_parser = parse_origin)]
    url: Url,
    /// Address and port to listen on
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "0.0.0.0:8443")]
    listen: SocketAddr,
    /// File with the certificate chain (PEM). It is read again for each connection
    #[arg(
        long,
        value_name = "FILE",
        requires = "tls_private_key_file",
        required_unless_present = "behind_proxy"
    )]
    tls_cert_file: Option<PathBuf>,
    /// File with the private key of the certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    tls_private_key_file: Option<PathBuf>,
    /// Serve plain HTTP to an Ingress or another proxy that terminates TLS
    #[arg(long, conflicts_with = "tls_cert_file")]
    behind_proxy: bool,
    #[command(flatten)]
    oidc: OidcArgs,
}

/// Print a one-time link that logs in to a team's web page as a ServiceAccount
#[derive(Args, Clone, Debug)]
struct LinkArgs {
    /// Name of the ServiceAccount. You need the permission to create its tokens
    service_account: String,
    /// URL of the page, as given to `orlop ui serve`
    #[arg(long, value_parser = parse_origin)]
    url: Url,
    /// File with additional CA certificates that verify the page (PEM)
    #[arg(long, value_name = "FILE")]
    url_ca_file: Option<PathBuf>,
    /// Time after which the login ends, from 10m to 24h
    #[arg(long, default_value = "8h", value_parser = parse_duration)]
    duration: Duration,
}

/// Runs `orlop ui`.
pub fn run(arguments: &UiArgs) -> RunningCommand<'_> {
    Box::pin(serve_page(arguments))
}

async fn serve_page(arguments: &UiArgs) -> Result<()> {
    let arguments = arguments.clone();
    // Commands have one thread, on which the work for one user would delay all others.
    let start = move || tokio::runtime::Runtime::new()?.block_on(dispatch(&arguments));
    tokio::task::spawn_blocking(start)
        .await
        .map_err(local_error)?
}

async fn dispatch(arguments: &UiArgs) -> Result<()> {
    if !arguments.connection.request_timeout.is_zero() {
        return message("--request-timeout would end idle logs and terminals; remove it");
    }
    if arguments.command.is_some() && (arguments.port != 0 || arguments.no_browser) {
        return message("--port and --no-browser are only for `orlop ui` without a subcommand");
    }
    let mut connection = arguments.connection.clone();
    if matches!(arguments.command, Some(UiCommand::Serve(_)))
        && connection.namespace.replace("default".to_owned()).is_some()
    {
        return message(
            "--namespace does not restrict the page: each user sees what RBAC allows; remove it",
        );
    }
    let mut cli = CliSession::open(&connection, "orlop-ui").await?;
    cli.client = cli.client.with_user_agent("orlop-ui");
    match &arguments.command {
        None => serve_locally(arguments, cli).await,
        Some(UiCommand::Serve(arguments)) => serve_team(arguments, &cli).await,
        Some(UiCommand::Link(arguments)) => print_link(arguments, &cli).await,
    }
}

async fn serve_locally(arguments: &UiArgs, cli: CliSession) -> Result<()> {
    let session = Session::open(cli.client.clone(), arguments.connection.namespace.clone()).await;
    let mut session = session.map_err(|error| cli.connection_error(error))?;
    session.own_certificate = arguments.connection.client_certificate().await?;
    session.flags = cluster_flags(&arguments.connection);
    let session = Arc::new(session);
    // The cluster is read while the browser starts.
    session.model(&session.namespace)?;
    let listener = bind(
        (IpAddr::from(Ipv4Addr::LOCALHOST), arguments.port).into(),
        "--port",
    )
    .await?;
    let origin = Url::parse(&format!("http://{}", listener.local_addr()?)).map_err(local_error)?;
    let server = Arc::new(Server::new(&origin, Logins::new(None), None));
    let link = server.link(Arc::clone(&session))?;
    print_line(&link)?;
    report!("This link works once. Press Enter for another one, or Ctrl-C to stop.");
    if !arguments.no_browser && open::that_detached(&link).is_err() {
        report!("Cannot start a browser; open the link yourself.");
    }
    let router = Arc::clone(&server).router();
    if !is_background_job() {
        std::thread::spawn(move || {
            let mut lines = std::io::stdin().lines().map_while(Result::ok);
            lines.try_for_each(|_| print_line(&server.link(Arc::clone(&session))?))
        });
    }
    match listener::serve(listener, None, router).await {}
}

/// Whether reading from the terminal would stop this process.
fn is_background_job() -> bool {
    #[cfg(unix)]
    return rustix::termios::tcgetpgrp(std::io::stdin())
        .is_ok_and(|group| group != rustix::process::getpgrp());
    #[cfg(not(unix))]
    false
}

/// Returns the flags that select the cluster, each after a space.
fn cluster_flags(connection: &GlobalArgs) -> String {
    let GlobalArgs {
        kubeconfig,
        context,
        cluster,
        server,
        ..
    } = connection;
    let kubeconfig = kubeconfig.as_ref().map(|path| path.display().to_string());
    let flags = [
        ("kubeconfig", &kubeconfig),
        ("context", context),
        ("cluster", cluster),
        ("server", server),
    ];
    flags
        .iter()
        .filter_map(|(name, value)| Some(format!(" --{name} {}", quote(value.as_ref()?))))
        .collect()
}

async fn serve_team(arguments: &ServeArgs, cli: &CliSession) -> Result<()> {
    // `kubectl proxy` would add the credentials of its owner to the requests of all users.
    if !cli
        .client
        .server_url()
        .is_some_and(|url| url.starts_with("https://"))
    {
        return message(
            "the URL of the API server must start with https://, because it gets the tokens of users",
        );
    }
    let files = arguments
        .tls_cert_file
        .clone()
        .zip(arguments.tls_private_key_file.clone());
    let tls = files.map(|(certificate, key)| TlsFiles { certificate, key });
    tls.as_ref().map(TlsFiles::load).transpose()?;
    let oidc = Provider::discover(&arguments.oidc, &arguments.url)
        .await?
        .map(Arc::new);
    let team = Team {
        without_credentials: cli.client.with_token("none")?,
        oidc,
    };
    let listener = bind(arguments.listen, "--listen").await?;
    print_line(&format!(
        "Serving {} on {}",
        arguments.url,
        listener.local_addr()?
    ))?;
    let server = Server::new(
        &arguments.url,
        Logins::new(Some(Team::LOGIN_TIME)),
        Some(team),
    );
    match listener::serve(listener, tls, Arc::new(server).router()).await {}
}

async fn print_link(arguments: &LinkArgs, cli: &CliSession) -> Result<()> {
    if arguments.duration > Team::LOGIN_TIME {
        return message("--duration is too long: a login lasts at most 24h");
    }
    let accounts = RestMapping::of::<ServiceAccount>();
    let path = accounts.object_path(
        Some(&cli.namespace),
        &arguments.service_account,
        Some("token"),
    );
    let body = json!({"spec": {"expirationSeconds": arguments.duration.as_secs()}}).to_string();
    let request = Client::new_request_with_body(Method::POST, &path, "application/json", body)?;
    let issued: Value = cli.client.request(request).await?;
    let request = https::client(arguments.url_ca_file.as_deref())?
        .post(format!("{}login/link", arguments.url))
        .header(
            http::header::ORIGIN,
            arguments.url.origin().ascii_serialization(),
        )
        .body(json!({"token": issued["status"]["token"]}).to_string());
    let link: String = https::json(request).await?;
    print_line(&link)?;
    let end = text_at(&issued, "/status/expirationTimestamp");
    report!("This link works once, within 15 minutes. The login ends at {end}.");
    Ok(())
}

async fn bind(address: SocketAddr, flag: &str) -> Result<TcpListener> {
    let failure =
        |error| format!("cannot listen on {address}: {error}; choose another port with {flag}");
    TcpListener::bind(address)
        .await
        .map_err(|error| Error::Message(failure(error)))
}

fn parse_origin(text: &str) -> Result<Url, &'static str> {
    let is_origin = |url: &Url| url.as_str() == format!("{}/", url.origin().ascii_serialization());
    let url = Url::parse(text)
        .ok()
        .filter(|url| url.scheme() == "https" && is_origin(url));
    url.ok_or(
        "expected https://HOST[:PORT] without a path: other pages of the same host could read the logins",
    )
}

#[test]
fn the_page_has_an_https_origin_of_its_own() {
    assert!(
        parse_origin("https://ui.example.com").is_ok()
            && parse_origin("https://[::1]:8443/").is_ok()
    );
    for url in [
        "http://ui.example.com",
        "https://example.com/ui",
        "https://a@example.com",
        "example.com",
    ] {
        assert!(parse_origin(url).is_err(), "{url}");
    }
}
