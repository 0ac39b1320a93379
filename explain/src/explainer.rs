//! Answers a question in rounds.
//!
//! The core does no I/O. A *pass* of the core returns either the answer, or requests for
//! *observations*: facts that are not in the store, such as logs. Each round runs one pass and
//! collects the requested observations for the next pass. The last pass may not request any, so it
//! answers with the observations that it has. All passes see the same snapshot and the same time.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use apiserver::explainer::{Cluster, ExplainError, Explainer, InvalidSpec, Source};
use apiserver_core::User;
use explain_core::answer::{self, InvalidQuestion, Step};
use explain_core::observation::Observations;
use explain_core::{ObjectCache, plan};
use explain_types::plan::{PlanSpec, Report, Voter};
use explain_types::review::{Answer, Question};
use futures::future::BoxFuture;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use crate::collect::collect;

/// Maximum number of questions in progress. Each holds a snapshot and its observations.
const MAX_QUESTIONS: usize = 32;
/// How long a question waits for a permit while [`MAX_QUESTIONS`] others are in progress.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of times that observations are collected. One observation can lead to another,
/// for example from a failed DNS lookup to the pods of a Service.
const MAX_ROUNDS: usize = 3;
/// Total time for collecting the observations of one answer.
const OBSERVATION_TIME: Duration = Duration::from_secs(2);
/// Time that a round may take even if an unresponsive node has used up [`OBSERVATION_TIME`].
const MIN_ROUND_TIME: Duration = Duration::from_millis(250);
/// Minimum time for which an unused object stays in the cache. Alerts are checked more than two
/// intervals apart, so the cache is freed between their checks.
const EVICTION_INTERVAL: Duration = Duration::from_secs(5);

/// Explainer of one server. It limits the number of concurrent questions.
pub struct ClusterExplainer {
    /// Permits for the questions of ordinary users.
    user_permits: Semaphore,
    /// Separate permits for administrators and alerts, so that other users cannot starve them.
    admin_permits: Semaphore,
    /// Decoded objects. The cache is freed soon after the last question.
    cache: Mutex<Weak<ObjectCache>>,
}

/// Input of one pass of the core. It owns its data, so that it can move to a worker thread.
struct Pass {
    cluster: Cluster,
    user: Arc<User>,
    question: Question,
    now: Timestamp,
    observations: Observations,
    /// Whether the pass may request more observations instead of answering.
    can_observe: bool,
    cache: Arc<ObjectCache>,
}

// === impl ClusterExplainer ===

impl Default for ClusterExplainer {
    fn default() -> Self {
        Self {
            user_permits: Semaphore::new(MAX_QUESTIONS),
            admin_permits: Semaphore::new(MAX_QUESTIONS),
            cache: Mutex::default(),
        }
    }
}

impl Explainer for ClusterExplainer {
    fn answer<'a>(
        &'a self,
        source: &'a dyn Source,
        cluster: Cluster,
        user: Arc<User>,
        question: Question,
    ) -> BoxFuture<'a, Result<Answer, ExplainError>> {
        Box::pin(self.compute_answer(source, cluster, user, question))
    }

    fn plan(
        &self,
        cluster: &Cluster,
        user: &User,
        now: Timestamp,
        voters: &[Voter],
        spec: &PlanSpec,
    ) -> Result<Report, InvalidSpec> {
        let input = plan::Input {
            state: cluster.state(),
            user,
            now,
            voters,
        };
        plan::plan(input, spec).map_err(|error| InvalidSpec(error.into()))
    }
}

impl ClusterExplainer {
    async fn compute_answer(
        &self,
        source: &dyn Source,
        cluster: Cluster,
        user: Arc<User>,
        question: Question,
    ) -> Result<Answer, ExplainError> {
        let Ok(Ok(_permit)) =
            tokio::time::timeout(QUEUE_TIMEOUT, self.permits_for(&user).acquire()).await
        else {
            return Err(ExplainError::Busy);
        };

        let now = Timestamp::now();
        let mut time_left = OBSERVATION_TIME;
        let mut observations = Observations::new();
        for round in 0..=MAX_ROUNDS {
            let pass = Pass {
                cluster: cluster.clone(),
                user: user.clone(),
                question: question.clone(),
                now,
                observations: observations.clone(),
                can_observe: round < MAX_ROUNDS,
                cache: self.cache(),
            };
            let requests = match pass.run_on_worker(source).await? {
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

        // This is only reached if the last pass requests observations although it may not.
        Err(ExplainError::Aborted)
    }

    /// Returns the cache, and creates it if it has been freed.
    fn cache(&self) -> Arc<ObjectCache> {
        let mut weak_cache = self.cache.lock();
        if let Some(cache) = weak_cache.upgrade() {
            return cache;
        }

        let cache = Arc::default();
        *weak_cache = Arc::downgrade(&cache);
        tokio::spawn(evict_until_unused(Arc::clone(&cache)));
        cache
    }

    /// Returns the semaphore that limits the questions of `user`.
    fn permits_for(&self, user: &User) -> &Semaphore {
        if user.is_exempt_from_limits() {
            &self.admin_permits
        } else {
            &self.user_permits
        }
    }
}

// === impl Pass ===

impl Pass {
    /// Runs the pass on a worker thread of the server. A job has no return value, so the result
    /// comes back through a channel.
    async fn run_on_worker(self, source: &dyn Source) -> Result<Step, ExplainError> {
        let (sender, receiver) = oneshot::channel();
        let job = Box::new(move || {
            // An error means that the client no longer waits for the answer.
            let _ = sender.send(self.run());
        });
        source.compute(job).await?;

        match receiver.await {
            Ok(Ok(step)) => Ok(step),
            Ok(Err(error)) => Err(InvalidSpec(error.into()).into()),
            Err(_) => Err(ExplainError::Aborted),
        }
    }

    fn run(&self) -> Result<Step, InvalidQuestion> {
        let input = answer::Input {
            state: self.cluster.state(),
            user: &self.user,
            now: self.now,
            observations: &self.observations,
            can_observe: self.can_observe,
            cache: &self.cache,
        };
        answer::answer(input, &self.question)
    }
}

/// Evicts unused objects periodically, and frees the cache once it is empty and no pass uses it.
async fn evict_until_unused(cache: Arc<ObjectCache>) {
    loop {
        tokio::time::sleep(EVICTION_INTERVAL).await;

        // Freeing thousands of objects on this thread would delay requests.
        let shared = Arc::clone(&cache);
        let has_entries = match tokio::task::spawn_blocking(move || shared.evict_unused()).await {
            Ok(has_entries) => has_entries,
            Err(error) => {
                tracing::debug!(%error, "cannot evict decoded objects; dropping the cache");
                false
            }
        };
        if !has_entries && Arc::strong_count(&cache) == 1 {
            return;
        }
    }
}

#[test]
fn users_leave_room_for_administrators() {
    use apiserver_core::user::{ALERTS, MASTERS};
    let explainer = ClusterExplainer::default();
    let masters = [MASTERS.to_owned()];
    explainer
        .permits_for(&User::authenticated("ann", &[]))
        .forget_permits(MAX_QUESTIONS);
    assert_eq!(
        explainer
            .permits_for(&User::authenticated(ALERTS, &[]))
            .available_permits(),
        MAX_QUESTIONS
    );
    assert_eq!(
        explainer
            .permits_for(&User::authenticated("admin", &masters))
            .available_permits(),
        MAX_QUESTIONS
    );
}
