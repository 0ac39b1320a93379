//! `orlop login ci`: creates a login that may only use one namespace.

use std::io::Write as _;

use admin_types::logins::{self, Login, LoginRequest, LoginResponse};
use clap::Args;
use client::Client;
use client::core::object::RestMapping;
use client::params::WriteParams;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::rbac::v1::RoleBinding;
use kubectl::client_config::{CliSession, GlobalArgs, NewKey};
use kubectl::error::{Error, Result, message};
use kubectl::{kubeconfig_file, report, yaml};
use serde_json::{from_value, json};

use crate::node::Credentials;
use crate::{local_error, login_records};

/// Label of a namespace with the Pod Security Standard that it enforces.
const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

/// Arguments of `orlop login ci`.
#[derive(Args, Debug)]
pub struct CiLoginArgs {
    /// Name of the CI job in the audit log
    name: String,
    /// Give no access to the namespace itself. The job can create, use and delete up to 20 previews NAMESPACE-pr-*
    #[arg(long)]
    pub(super) previews: bool,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop login ci`.
pub async fn run(arguments: &CiLoginArgs) -> Result<()> {
    let Some(namespace) = arguments.connection.namespace.as_deref() else {
        return message("name the namespace of the CI job with --namespace");
    };
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let client = &session.client;

    let key = NewKey::generate()?;
    let request = LoginRequest {
        name: arguments.name.clone(),
        namespace: Some(format!(
            "{namespace}{}",
            if arguments.previews {
                logins::PREVIEWS
            } else {
                ""
            }
        )),
        csr: key.csr.clone(),
    };
    let response: LoginResponse = admin_client::post(client, logins::CREATE, &request).await?;
    let Some(login) = Login::of_certificate(&response.certificate) else {
        return message("the server has returned an invalid certificate");
    };

    // A login whose kubeconfig nobody gets must not stay in the list.
    let credentials = Credentials::new(&session.cluster().server, &key, &response);
    let granted = if arguments.previews {
        Ok(())
    } else {
        grant(client, &login, namespace).await
    };
    if let Err(error) = granted.and_then(|()| print_kubeconfig(arguments, &credentials, namespace))
    {
        let revoked = login_records::revoke(client, &login).await;
        return Error::all(std::iter::once(error).chain(revoked.err()).collect());
    }
    report!(
        "login {} created; to revoke it, run `orlop login revoke {}`",
        login.name(),
        logins::id(&login.uid)
    );
    Ok(())
}

/// Gives a login the role `edit` in a namespace, which is created if it is missing.
async fn grant(client: &Client, login: &Login, namespace: &str) -> Result<()> {
    login_records::revoke_unbound(client, login).await?;

    if let Some(existing) = client.get_opt::<Namespace>(None, namespace).await? {
        let level = existing
            .metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get(ENFORCE));
        if level.is_none_or(|level| level == "privileged") {
            report!(
                "warning: namespace {namespace} allows privileged pods, with which the job can become root on a node; to prevent that, run `orlop label namespace {namespace} {ENFORCE}=baseline --overwrite`"
            );
        }
    } else {
        let object = json!({"metadata": {"name": namespace, "labels": {ENFORCE: "baseline"}}});
        client
            .create::<Namespace>(&from_value(object).map_err(local_error)?)
            .await?;
        report!("namespace {namespace} created, with the Pod Security Standard baseline");
    }

    let binding = json!({
        "apiVersion": RoleBinding::API_VERSION,
        "kind": RoleBinding::KIND,
        "metadata": {"name": logins::object_name(&login.uid), "namespace": namespace},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": login.user}],
    });
    let resource = RestMapping::of::<RoleBinding>();
    client
        .create_object(
            &resource,
            Some(namespace),
            &binding,
            &WriteParams::default(),
        )
        .await?;
    Ok(())
}

fn print_kubeconfig(
    arguments: &CiLoginArgs,
    credentials: &Credentials,
    namespace: &str,
) -> Result<()> {
    let context = format!("orlop-{namespace}-{}", arguments.name);
    let mut config = json!({"apiVersion": "v1", "kind": "Config"});
    credentials.merge(&mut config, &context)?;
    kubeconfig_file::entry(&mut config, "contexts", &context)?
        .insert("namespace".to_owned(), json!(namespace));

    Ok(std::io::stdout().write_all(yaml::to_string(&config).as_bytes())?)
}
