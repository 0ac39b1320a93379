//! Alternates between passes of the core and the collection of observations, within limits.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use apiserver_core::{ApiServerConfig, ClusterState, StateIndexes, User};
use explain_core::ObjectCache;
use explain_core::answer::{self, Input, InvalidQuestion, Step};
use explain_core::observation::Observations;
use explain_types::review::{Answer, Question};
use futures::future::BoxFuture;
use jiff::Timestamp;
use parking_lot::Mutex;
use store_core::Snapshot;
use tokio::sync::Semaphore;

use crate::collect::collect;
use crate::source::{Job, Source};

/// Maximum number of questions in progress. Each holds a snapshot and its observations.
const MAX_QUESTIONS: usize = 32;
/// How long a question waits for others.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of times that observations are collected. One can lead to the next: a failed lookup to a Service.
const MAX_ROUNDS: usize = 3;
/// Time for the observations of one answer.
const OBSERVATION_TIME: Duration = Duration::from_secs(2);
/// Time that a round gets even if a silent node has used up [`OBSERVATION_TIME`].
const MIN_ROUND_TIME: Duration = Duration::from_millis(250);
/// Time for which an unused object stays decoded, at least. Twice as much is less than the interval of alerts, so that
/// they hold no memory between their rounds.
const EVICTION_INTERVAL: Duration = Duration::from_secs(5);

/// Limits of the concurrent questions of one server.
pub struct Explainer {
    users: Semaphore,
    /// Other users must not be able to keep administrators and the alerts from asking.
    administrators: Semaphore,
    /// Exists only while questions are asked.
    cache: Mutex<Weak<ObjectCache>>,
}

/// State from which a question is answered. Cheap to clone.
#[derive(Clone)]
pub struct Cluster {
    /// Snapshot of the store.
    pub snapshot: Arc<Snapshot>,
    /// Indexes of the snapshot, or of a similar revision.
    pub indexes: Arc<StateIndexes>,
    /// Settings of the cluster.
    pub config: Arc<ApiServerConfig>,
}

/// Why a question has no answer.
#[derive(Debug, thiserror::Error)]
pub enum ExplainError {
    /// The question is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidQuestion),
    /// Too many questions are in progress.
    #[error("too many explanations are in progress, please try again later")]
    Busy,
    /// The computation did not finish.
    #[error(
        "the explanation was aborted: it needs too much processing time, or has failed; ask about one object"
    )]
    Aborted,
}

// === impl Explainer ===

impl Default for Explainer {
    fn default() -> Self {
        Self {
            users: Semaphore::new(MAX_QUESTIONS),
            administrators: Semaphore::new(MAX_QUESTIONS),
            cache: Mutex::default(),
        }
    }
}

impl Explainer {
    /// Answers a question with the permissions of `user`.
    pub fn answer<'a>(
        &'a self,
        source: &'a dyn Source,
        cluster: Cluster,
        user: Arc<User>,
        question: Question,
    ) -> BoxFuture<'a, Result<Answer, ExplainError>> {
        Box::pin(self.compute_answer(source, cluster, user, question))
    }

    async fn compute_answer(
        &self,
        source: &dyn Source,
        cluster: Cluster,
        user: Arc<User>,
        question: Question,
    ) -> Result<Answer, ExplainError> {
        let Ok(Ok(_permit)) =
            tokio::time::timeout(QUEUE_TIMEOUT, self.limit(&user).acquire()).await
        else {
            return Err(ExplainError::Busy);
        };
        let now = Timestamp::now();
        let mut time_left = OBSERVATION_TIME;
        let mut observations = Observations::new();
        for round in 0..=MAX_ROUNDS {
            let owned = (
                cluster.clone(),
                user.clone(),
                question.clone(),
                observations.clone(),
            );
            let cache = self.cache();
            let job: Job = Box::new(move || {
                let (
                    Cluster {
                        snapshot,
                        indexes,
                        config,
                    },
                    user,
                    question,
                    observations,
                ) = owned;
                let state = ClusterState {
                    snapshot: &snapshot,
                    derived: &indexes,
                    config: &config,
                };
                let can_observe = round < MAX_ROUNDS;
                let input = Input {
                    state,
                    user: &user,
                    now,
                    observations: &observations,
                    can_observe,
                    cache: &cache,
                };
                answer::answer(input, &question)
            });
            let requests = match source.compute(job).await.ok_or(ExplainError::Aborted)?? {
                Step::Done(answer) => return Ok(*answer),
                Step::Observe(requests) => requests,
            };
            let start = Instant::now();
            let collected = collect(
                source,
                requests,
                time_left.max(MIN_ROUND_TIME),
                question.without_logs,
            )
            .await;
            observations.extend(collected);
            time_left = time_left.saturating_sub(start.elapsed());
        }
        Err(ExplainError::Aborted)
    }

    fn cache(&self) -> Arc<ObjectCache> {
        let mut current = self.cache.lock();
        current.upgrade().unwrap_or_else(|| {
            let cache = Arc::default();
            *current = Arc::downgrade(&cache);
            tokio::spawn(evict_until_unused(Arc::clone(&cache)));
            cache
        })
    }

    fn limit(&self, user: &User) -> &Semaphore {
        if user.is_exempt_from_limits() {
            &self.administrators
        } else {
            &self.users
        }
    }
}

async fn evict_until_unused(cache: Arc<ObjectCache>) {
    loop {
        tokio::time::sleep(EVICTION_INTERVAL).await;
        // Freeing thousands of objects would delay requests.
        let shared = Arc::clone(&cache);
        let has_entries = tokio::task::spawn_blocking(move || shared.evict_unused())
            .await
            .unwrap_or(false);
        if !has_entries && Arc::strong_count(&cache) == 1 {
            return;
        }
    }
}

#[test]
fn users_leave_room_for_administrators() {
    use apiserver_core::user::{ALERTS, MASTERS};
    let explainer = Explainer::default();
    let masters = [MASTERS.to_owned()];
    explainer
        .limit(&User::authenticated("ann", &[]))
        .forget_permits(MAX_QUESTIONS);
    assert_eq!(
        explainer
            .limit(&User::authenticated(ALERTS, &[]))
            .available_permits(),
        MAX_QUESTIONS
    );
    assert_eq!(
        explainer
            .limit(&User::authenticated("admin", &masters))
            .available_permits(),
        MAX_QUESTIONS
    );
}
