//! `certificate`: approves or denies CertificateSigningRequests.

use clap::{Args, Subcommand};
use client::params::WriteParams;
use serde_json::{Value, json};

use super::client_config::{CliSession, GlobalArgs};
use super::error::{Result, message};
use super::manifest::FilenameArgs;
use super::print_flags::PrintArgs;
use super::resource_builder::{ResourceInfo, ResourceNameArgs};

/// Approve or deny certificate signing requests
#[derive(Args, Debug)]
pub struct CertificateArgs {
    #[command(subcommand)]
    action: CertificateCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand, Debug)]
enum CertificateCommand {
    /// Let the signer issue the certificate. Its owner can then act as the subject in the request
    Approve(DecisionArgs),
    /// Tell the signer not to issue the certificate
    Deny(DecisionArgs),
}

#[derive(Args, Debug)]
struct DecisionArgs {
    /// Names of the CertificateSigningRequests
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    files: FilenameArgs,
    /// Send the update even if the request already has this decision
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    print: PrintArgs,
}

/// Runs `certificate`.
pub async fn run(arguments: &CertificateArgs) -> Result<()> {
    let (decision, verb, condition, reason) = match &arguments.action {
        CertificateCommand::Approve(decision) => {
            (decision, "approve", "Approved", "KubectlApprove")
        }
        CertificateCommand::Deny(decision) => (decision, "deny", "Denied", "KubectlDeny"),
    };
    if decision.names.is_empty() && decision.files.is_empty() {
        return message("one or more CSRs must be specified as <name> or -f <filename>");
    }
    let printer = decision.print.printer()?;
    let done = condition.to_lowercase();
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let qualify = |name: &String| {
        if name.contains('/') {
            name.clone()
        } else {
            format!("certificatesigningrequests/{name}")
        }
    };
    let names = ResourceNameArgs {
        words: decision.names.iter().map(qualify).collect(),
        files: decision.files.clone(),
    };
    for ResourceInfo {
        target, mut value, ..
    } in names.find(&session).await?
    {
        if value["kind"] != "CertificateSigningRequest" {
            return message(format!(
                "{} is not a CertificateSigningRequest",
                target.key.name
            ));
        }
        let mut conditions = value["status"]["conditions"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let is_decided = conditions.iter().any(|known| known["type"] == condition);
        if !is_decided {
            let text = format!("This CSR was {done} by kubectl certificate {verb}.");
            conditions.push(
                json!({"type": condition, "status": "True", "reason": reason, "message": text}),
            );
        }
        if !is_decided || decision.force {
            value["status"]["conditions"] = Value::Array(conditions);
            // The resourceVersion in the object ensures that the decision is for the request that was read.
            value = session
                .client
                .replace_object(&target, Some("approval"), &value, &WriteParams::default())
                .await?;
        }
        printer.print_result(value, &done)?;
    }
    Ok(())
}
