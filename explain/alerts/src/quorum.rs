//! The alert about a lost quorum. No server is elected then, and nothing can be stored, so each server follows this one
//! cause by itself, in memory.

use explain_core::alerts::state::State;
use explain_core::alerts::{Alerter, INTERVAL};
use explain_types::alerts::config::Config;
use explain_types::review::{Answer, Problem};
use explain_types::servers::{Members, NO_QUORUM};
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use tracing::warn;

use crate::transport::Transport;

/// What a server knows without a quorum.
pub trait Server: Send + Sync {
    /// Returns the ID of its member.
    fn id(&self) -> u64;

    /// Waits until it knows no leader.
    fn without_leader(&self) -> BoxFuture<'_, ()>;

    /// Asks the members.
    fn members(&self) -> BoxFuture<'_, Members>;

    /// Returns the Secret with the receivers, from its own copy of the store.
    fn secret(&self) -> Option<Secret>;
}

/// Sends a message when the quorum is lost, and one when it is back. Never returns.
pub fn run(server: Box<dyn Server>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            server.without_leader().await;
            // Most elections take less than a second.
            tokio::time::sleep(INTERVAL).await;
            if let Some(secret) = server.secret() {
                follow_outage(&*server, secret).await;
            }
        }
    })
}

async fn follow_outage(server: &dyn Server, mut secret: Secret) {
    let mut transport = Transport::new(&Config::of(&secret));
    let mut alerter = Alerter::new(Config::of(&secret), State::default());
    loop {
        // A receiver that keeps failing can be replaced as soon as the quorum is back.
        let Some(current) = server.secret() else {
            return;
        };
        if current != secret {
            secret = current;
            transport = Transport::new(&Config::of(&secret));
            alerter.configure(Config::of(&secret));
        }

        // Only the first reachable server fires the alert, to avoid duplicates. That server also resolves it.
        let members = server.members().await;
        let is_sender = !alerter.is_idle()
            || members
                .reachable()
                .next()
                .is_some_and(|member| member.id == server.id());
        let problems = match problem(&members) {
            Some(problem) if is_sender => vec![problem],
            _ => Vec::new(),
        };
        alerter.observe(
            Ok(&Answer {
                problems,
                ..Answer::default()
            }),
            INTERVAL,
            Timestamp::now(),
        );

        for (delivery, error) in transport.send(alerter.deliveries(Timestamp::now())).await {
            if let Some(error) = &error {
                warn!(
                    "cannot send the alert about the quorum to {}, will retry: {error}",
                    delivery.receiver
                );
            }
            alerter.handle_result(&delivery, error);
        }

        if alerter.is_idle() {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns the outage that this server sees; `None` if it sees a quorum and a leader.
fn problem(members: &Members) -> Option<Problem> {
    let mut cause = members.outage()?;

    // A removed server that reaches no other one cannot learn of its removal. Recovering it would make a second cluster.
    let reachable: Vec<_> = members.reachable().collect();
    if let [only] = reachable[..]
        && cause.reason == NO_QUORUM
        && let Some(fix) = cause.fixes.first_mut()
    {
        let name = &only.name;
        fix.summary = format!(
            "if {name} was removed while it was off, turn its host off again; otherwise {}",
            fix.summary
        );
    }
    Some(Problem {
        verdict: cause.verdict,
        source: cause.object.clone(),
        cause,
        ..Problem::default()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the advice for five voters, of which the first `reachable` answer.
    fn advice(reachable: u64) -> String {
        let member = |id: u64| {
            json!({"id": id, "name": format!("s{id}"), "address": "", "role": "voter", "leader": false,
                "appliedIndex": (id <= reachable).then_some(1)})
        };
        let members =
            serde_json::from_value(json!({"list": Vec::from_iter((1..=5).map(member))})).unwrap();
        problem(&members).unwrap().cause.fixes.remove(0).summary
    }

    #[test]
    fn only_a_server_that_is_alone_may_have_been_removed() {
        assert!(advice(1).starts_with(
            "if s1 was removed while it was off, turn its host off again; otherwise start s2"
        ));
        assert!(advice(2).starts_with("start s3, s4, s5"));
    }
}
