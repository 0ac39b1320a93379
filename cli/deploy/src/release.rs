//! The steps of a deployment, in their order, and their repetition with `--watch`.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use api_typed::app::{App, Provenance};
use compose_model::Options;
use explain_types::shell::quote;
use image_commands::command_error;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::Error;
use kubectl::report;
use kubectl::signals::Signals;

use crate::cluster::Target;
use crate::directories::skipped;
use crate::draft::{Deployment, Draft, Review, Uploaded};
use crate::flags::RolloutArgs;
use crate::origin::Origin;
use crate::output::{print_result, progress};
use crate::project::{Disk, FIELD_MANAGER};
use crate::record::{self, Record};
use crate::source::{Content, Selection};
use crate::watch::Watcher;
use crate::{backup_hint, follow, from_compose, from_manifests, plan, review, revision, variables};

/// A command that deploys.
struct Command<'a> {
    selection: Selection<'a>,
    flags: &'a RolloutArgs,
    connection: &'a GlobalArgs,
    watcher: Watcher,
    /// Opened after the files were read, so that their mistakes are reported without a cluster.
    session: tokio::sync::OnceCell<CliSession>,
    /// The App as an argument of commands, as soon as a rollout may be running.
    written: OnceCell<String>,
    /// Causes that the user has confirmed.
    confirmed: RefCell<BTreeSet<String>>,
}

/// Deploys an application, once or after each change.
pub async fn run(
    selection: Selection<'_>,
    flags: &RolloutArgs,
    connection: &GlobalArgs,
) -> kubectl::error::Result<()> {
    let watcher = if flags.watch {
        Watcher::new()
    } else {
        Watcher::disabled()
    };
    let watcher = watcher.with_named(selection.project.named_files());
    let command = Command {
        selection,
        flags,
        connection,
        watcher,
        session: Default::default(),
        written: OnceCell::new(),
        confirmed: RefCell::default(),
    };

    let mut signals = Signals::new()?;
    let work = async {
        if flags.watch {
            command.watch().await
        } else {
            command.once().await
        }
    };
    tokio::select! {
        result = Box::pin(work) => result.map_err(|error| command.error(error)),
        () = tokio::time::sleep(flags.timeout), if !flags.timeout.is_zero() => {
            Err(Error::Message(format!("timed out; {}", command.state_after_stop())))
        }
        code = signals.next() => {
            report!("cancelled; {}", command.state_after_stop());
            Err(Error::Exit(code))
        }
    }
}

// === impl Command ===

impl Command<'_> {
    async fn once(&self) -> Result<()> {
        match self.write().await? {
            Some((target, app, uploaded)) => self.follow(&target, &app, &uploaded).await,
            None => Ok(()),
        }
    }

    /// Deploys after each change. A change interrupts the wait for a rollout, but not a build.
    async fn watch(&self) -> Result<()> {
        loop {
            let written = self.write().await;
            if self.watcher.is_empty() {
                return written.map(drop);
            }

            // Follow the rollout until a file changes. This future never completes.
            let finish = async {
                let result = match written {
                    Ok(Some((target, app, uploaded))) => {
                        self.follow(&target, &app, &uploaded).await
                    }
                    other => other.map(drop),
                };
                if let Err(error) = result {
                    self.error(error).print();
                }
                progress(self.flags, "Waiting for changes; Ctrl+C ends that");
                std::future::pending().await
            };

            let path = tokio::select! {
                path = self.watcher.changed() => path,
                never = finish => never,
            };
            progress(self.flags, &format!("\n{} has changed", path.display()));
        }
    }

    /// Builds what is missing, and writes the App if it changes. Returns `None` after a dry run.
    async fn write(&self) -> Result<Option<(Target, App, Vec<Uploaded>)>> {
        let flags = self.flags;
        ensure!(
            flags.ttl.is_none_or(|ttl| ttl.as_secs() > 0),
            "--ttl must be at least 1s"
        );
        self.watcher.begin_deployment();
        let source = self.selection.load(&self.watcher)?;
        let session = self
            .session
            .get_or_try_init(|| CliSession::open(self.connection, FIELD_MANAGER))
            .await?;
        if !session.namespace_given {
            self.selection.project.check_namespace(&source.namespace)?;
        }
        let namespace = if session.namespace_given {
            session.namespace.clone()
        } else {
            source.namespace
        };
        let target = Target {
            client: session.client.clone(),
            name: source.name,
            namespace,
        };

        // Read the current state, and apply the flags to its record.
        let state = target.state().await?;
        // A namespace from the project's name is usually production, also before its first
        // deployment.
        let may_expire = session.namespace_given && (state.is_preview || !state.has_namespace);
        let is_allowed = may_expire || flags.ttl.is_none();
        let advice = "leave out --ttl, or name one that does not exist yet with -n";
        ensure!(
            is_allowed,
            "the namespace {} cannot become a preview; {advice}",
            target.namespace
        );
        let mut record = Record::last(&target, state.app.as_ref()).await?;
        let service = self.selection.service;
        for warning in record.update(flags, &service.ports, service.variable_names()) {
            report!("warning: {warning}");
        }

        let mut deployment = Deployment {
            target,
            state,
            record,
            provenance: Provenance::default(),
            directory: source.directory,
            review: None,
            uploaded: Vec::new(),
            flags,
            watcher: &self.watcher,
        };
        let draft = self
            .draft(&mut deployment, session, source.content, source.origin)
            .await?;

        if flags.dry_run {
            let (change, mut plan) = review::compare(&deployment, &draft).await?;
            plan.warnings.extend(
                deployment
                    .review
                    .as_ref()
                    .and_then(|review| review.origin_change.clone()),
            );

            // Text helps to understand a refusal. A program must not get a plan that the server
            // refuses.
            if !flags.plan_output.is_json() {
                let lines = plan::lines(&deployment.target.argument(), &change, &plan);
                for line in plan.header().iter().chain(&lines) {
                    print_result(line);
                }
            }
            revision::dry_run(&deployment, &change, &session.namespace).await?;
            if flags.plan_output.is_json() {
                flags.plan_output.print(&plan)?;
            }
            progress(flags, "Dry run: nothing was changed");
            return Ok(None);
        }

        let change = review::before_write(&mut deployment, &draft).await?;
        self.written.get_or_init(|| deployment.target.argument());
        let app = revision::write(&deployment, &change, &draft.secrets).await?;
        record::store_copy(&deployment.target, Some(&deployment.record)).await;
        backup_hint::print(
            &deployment.target.client,
            deployment.state.app.as_ref(),
            &app,
            flags,
        )
        .await;
        Ok(Some((deployment.target, app, deployment.uploaded)))
    }

    /// Translates the source into the spec of an App.
    async fn draft<'a>(
        &'a self,
        deployment: &mut Deployment<'a>,
        session: &CliSession,
        content: Content,
        origin: Origin,
    ) -> Result<Draft> {
        let service = self.selection.service;
        ensure!(
            self.flags.docker.from_docker.is_none() || matches!(content, Content::Compose(_)),
            "--from-docker needs a Compose file; copy single volumes with `orlop volume import`"
        );
        match content {
            Content::Compose(options) => {
                let project = from_compose::compose_project(deployment, &options).await?;
                self.begin_review(deployment, session, Origin::of_project(&project, &options));
                from_compose::draft(deployment, &project, None).await
            }
            Content::Dockerfile(options) => {
                let name = deployment.target.name.clone();
                let ports = deployment.record.ports.clone();
                let load = |options: &Options, disk: &Disk<'_>| {
                    service.project(&name, &ports, options, disk)
                };
                let project = variables::load(deployment, *options, &load).await?;
                self.begin_review(deployment, session, origin);
                from_compose::draft(deployment, &project, None).await
            }
            Content::Manifests(documents, context) => {
                self.begin_review(deployment, session, origin);
                from_manifests::draft(deployment, session, documents, context).await
            }
        }
    }

    /// Records the origin of a deployment, and notes what the user must confirm about it.
    fn begin_review<'a>(
        &'a self,
        deployment: &mut Deployment<'a>,
        session: &CliSession,
        origin: Origin,
    ) {
        let flags = self.target_flags();
        deployment.provenance.commit = origin.commit();
        let record = &mut deployment.record;
        let last_deployer =
            std::mem::replace(&mut record.deployer, variables::deployer(&origin.directory));
        let last_origin = record.origin.replace(origin.clone());

        let changes = [
            last_origin
                .and_then(|last| origin.change_since(&last, &deployment.target.name, &flags)),
            variables::foreign_change(deployment, &last_deployer, &flags),
        ];
        let origin_change = changes
            .into_iter()
            .flatten()
            .reduce(|first, second| format!("{first}; {second}"));
        deployment.review = Some(Review {
            cluster: session.cluster(),
            origin_change,
            confirmed: &self.confirmed,
        });
    }

    /// Returns the flags that select the App and its cluster, as they were given, without
    /// credentials.
    fn target_flags(&self) -> String {
        let GlobalArgs {
            namespace,
            context,
            cluster,
            server,
            kubeconfig,
            ..
        } = self.connection;
        let kubeconfig = kubeconfig.as_ref().map(|path| path.display().to_string());
        let flags = [
            ("-p", &self.selection.project.name),
            ("-n", namespace),
            ("--context", context),
            ("--cluster", cluster),
            ("--server", server),
            ("--kubeconfig", &kubeconfig),
        ];
        flags
            .iter()
            .filter_map(|(flag, value)| Some(format!(" {flag} {}", quote(value.as_deref()?))))
            .collect()
    }

    async fn follow(&self, target: &Target, app: &App, uploaded: &[Uploaded]) -> Result<()> {
        follow::until_done(target, app, self.flags).await?;

        // After a failure, staged variables stay for the next attempt. So they do while other
        // services lack them.
        if self.flags.up.services.is_empty() {
            variables::store_copy(target).await?;
        }
        skipped::check(target, uploaded).await
    }

    fn state_after_stop(&self) -> String {
        match self.written.get() {
            Some(app) => {
                format!(
                    "a rollout that has begun goes on, and `orlop rollout status {app}` shows it"
                )
            }
            None => "the App was not changed".to_owned(),
        }
    }

    fn error(&self, error: anyhow::Error) -> Error {
        match (command_error(error), self.session.get()) {
            // A command that ends with this error has the exit status 0.
            (error, _) if error.is_broken_pipe() => Error::Message(error.to_string()),
            (error, Some(session)) => session.connection_error(error),
            (error, None) => error,
        }
    }
}
