//! A controller: its name, its permissions, the changes that concern it, and how it reconciles a
//! key.

use std::time::Duration;

use api::rbac::Rule;
use client_core::clock::{ClockStep, MonotonicTime};
use jiff::Timestamp;
use parking_lot::Mutex;
use rand::RngCore;

use crate::framework::cache::{Cache, Key};
use crate::framework::plan::{LiveReadResults, Plan, ReconcileFailure};
use crate::framework::watches::Watches;

/// Brings the objects of one kind to their desired state.
///
/// A controller is one type in one file, registered in one line of [`crate::registry`]. It
/// remembers nothing between two calls, except in fields of type [`ControllerState`].
pub trait Controller: Send + Sync + Sized + 'static {
    /// Name of its ServiceAccount in `kube-system`. Its ClusterRole is `system:controller:NAME`.
    const NAME: &'static str;
    /// Source component of its events, if it is not its name.
    const EVENT_SOURCE: &'static str = Self::NAME;
    /// Rules of its ClusterRole. Events and Leases need no rule.
    const RULES: &'static [Rule];
    /// Maximum of [`Plan::cooldown`]. The default is well below the time that agents wait for the
    /// removal of an endpoint.
    const MAX_COOLDOWN: Duration = Duration::from_millis(500);

    /// Declares the kinds that the controller reads, and which changes require a reconcile.
    fn watches(w: &mut impl Watches<Self>);

    /// Returns the writes that bring the object with this key closer to its desired state.
    ///
    /// The object may not exist any more. The function must be idempotent: when its writes are in
    /// the cache, it returns an empty plan.
    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan;

    /// Moves the wall-clock times that the controller remembers, before the first reconcile after a
    /// step of that clock.
    fn clock_stepped(&self, _step: ClockStep) {}
}

/// Everything that a reconcile depends on, except the cache.
pub struct Context<'a> {
    /// Current time.
    pub now: Timestamp,
    /// Monotonic time, for durations that must not change when the wall clock is set.
    pub moment: MonotonicTime,
    /// Random number generator, for names.
    pub rng: &'a mut dyn RngCore,
    /// Results of the live reads that the previous plan requested.
    pub live_reads: &'a LiveReadResults,
    /// Failure of the previous attempt at the same key.
    pub failure: Option<&'a ReconcileFailure>,
}

/// What a controller remembers between two reconciles. It needs a lock, because several keys of a
/// controller are reconciled at the same time.
pub type ControllerState<T> = Mutex<T>;

/// Returns the rule that allows `verbs` on `resources` of an API group, for [`Controller::RULES`].
pub const fn rule(
    group: &'static str,
    resources: &'static [&'static str],
    verbs: &'static [&'static str],
) -> Rule {
    Rule {
        group,
        resources,
        verbs,
    }
}
