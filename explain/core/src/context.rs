//! What an explanation works with: the view, the time, observations, and the explanations of other kinds.

mod bounds;
mod namesakes;
mod observe;
mod registry;

use std::any::{Any, TypeId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use explain_types::{Finding, ObjectId, Verdict};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;

pub(crate) use self::observe::{mask, secret_names};
pub use self::registry::{ExplainResult, Registry};
use crate::destination::Destination;
use crate::observation::{ObservationRequest, Observations};
use crate::view::View;

/// Maximum number of explanations that call each other.
const MAX_DEPTH: usize = 16;

/// Results of [`Context::cached`], by type and key.
type CachedValues = BTreeMap<(TypeId, String), Rc<dyn Any>>;

/// Input of the explanations. It dereferences to the [`View`].
#[derive(derive_more::Deref)]
pub struct Context<'a> {
    #[deref]
    view: View<'a>,
    now: Timestamp,
    registry: &'a Registry,
    observations: &'a Observations,
    /// Requests without a result, in the order in which they were made.
    needed: RefCell<Vec<ObservationRequest>>,
    /// Whether the usage of a pod was not requested, because there are too many.
    has_skipped_usage: Cell<bool>,
    explained: RefCell<BTreeMap<ObjectId, Vec<Finding>>>,
    /// Objects whose explanation is running, or lacks the findings of one that was running.
    partial: RefCell<BTreeSet<ObjectId>>,
    /// Number of times that the findings of such an object were used.
    partial_uses: Cell<usize>,
    connections: RefCell<BTreeSet<(ObjectId, String)>>,
    depth: Cell<usize>,
    cached: RefCell<CachedValues>,
}

// === impl Context ===

impl<'a> Context<'a> {
    /// Returns the context for one pass over a state.
    pub fn new(
        view: View<'a>,
        now: Timestamp,
        registry: &'a Registry,
        observations: &'a Observations,
    ) -> Self {
        Self {
            view,
            now,
            registry,
            observations,
            needed: RefCell::default(),
            has_skipped_usage: Cell::new(false),
            explained: RefCell::default(),
            partial: RefCell::default(),
            partial_uses: Cell::new(0),
            connections: RefCell::default(),
            depth: Cell::new(0),
            cached: RefCell::default(),
        }
    }

    /// Returns the time of the question.
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Returns the time since `time`; zero if that is in the future.
    pub fn age(&self, time: Timestamp) -> SignedDuration {
        self.now.duration_since(time).max(SignedDuration::ZERO)
    }

    /// Returns a value that many objects need, such as an index. It is computed once for each type and key.
    pub fn cached<T: 'static>(&self, key: &str, compute: impl FnOnce() -> T) -> Rc<T> {
        let key = (TypeId::of::<T>(), key.to_owned());
        let known = self.cached.borrow().get(&key).cloned();
        if let Some(value) = known.and_then(|value| value.downcast::<T>().ok()) {
            return value;
        }
        let value = Rc::new(compute());
        let shared: Rc<dyn Any> = value.clone();
        self.cached.borrow_mut().insert(key, shared);
        value
    }

    /// Returns the registered explanations.
    pub fn registry(&self) -> &'a Registry {
        self.registry
    }

    /// Returns the findings about an object of any kind, worst first. They are remembered.
    ///
    /// A missing object is broken, with the reason `NotFound`, and an unreadable one is unknown. An object whose
    /// explanation is running has no findings, so explanations may call each other in cycles.
    pub fn explain(&self, id: &ObjectId) -> Vec<Finding> {
        if let Some(findings) = self.explained.borrow().get(id) {
            self.partial_uses
                .set(self.partial_uses.get() + usize::from(self.partial.borrow().contains(id)));
            return findings.clone();
        }
        if self.depth.get() >= MAX_DEPTH {
            return vec![too_deep(id)];
        }
        self.explained.borrow_mut().insert(id.clone(), Vec::new());
        self.partial.borrow_mut().insert(id.clone());
        let partial_uses = self.partial_uses.get();
        let findings = self.nested(id, &|| self.registry.explain(self, id));
        self.explained
            .borrow_mut()
            .insert(id.clone(), findings.clone());
        if self.partial_uses.get() == partial_uses {
            self.partial.borrow_mut().remove(id);
        }
        // Entered at another object, a cycle gives other findings.
        if self.depth.get() == 0 {
            for partial in self.partial.take() {
                self.explained.borrow_mut().remove(&partial);
            }
        }
        findings
    }

    /// Like [`Context::explain`], with the findings that are no cause of the problems of other objects.
    pub fn explain_subject(&self, id: &ObjectId) -> Vec<Finding> {
        let mut findings = self.explain(id);
        for amend in &self.registry.amendments {
            amend(self, id, &mut findings);
        }
        findings
    }

    /// Returns the worst finding of each selected object that was explained so far, unless that is healthy.
    pub(crate) fn worst_findings(&self, is_selected: fn(&ObjectId) -> bool) -> Vec<Finding> {
        let explained = self.explained.borrow();
        let worst = explained
            .iter()
            .filter(|(id, _)| is_selected(id))
            .filter_map(|(id, findings)| {
                let finding = findings
                    .first()
                    .filter(|finding| finding.verdict != Verdict::Healthy)?;
                Some(Finding {
                    object: id.clone(),
                    ..finding.clone()
                })
            });
        worst.collect()
    }

    /// Runs explanations with one of `shares` shares of the work that is left. Returns whether they were completed.
    ///
    /// No explanation may be running.
    pub(crate) fn with_share(&self, shares: usize, explain: impl FnOnce()) -> bool {
        let is_complete = api::work::share(shares, explain).is_ok();
        self.depth.set(0);
        self.connections.borrow_mut().clear();
        for partial in self.partial.take() {
            self.explained.borrow_mut().remove(&partial);
        }
        is_complete
    }

    /// Like [`Context::explain`], but only the findings that can keep another object from working: broken, unknown and
    /// starting ones.
    pub fn causes(&self, id: &ObjectId) -> Vec<Finding> {
        let mut findings = self.explain(id);
        findings.retain(|finding| !matches!(finding.verdict, Verdict::Healthy | Verdict::Notice));
        findings
    }

    /// Like [`Context::causes`], for the node with a name.
    pub fn node_causes(&self, name: &str) -> Vec<Finding> {
        self.causes(&ObjectId::named::<Node>("", name))
    }

    /// Returns those [`Context::node_causes`] that have one of the reasons.
    pub fn node_problems(&self, name: &str, reasons: &[&str]) -> Vec<Finding> {
        let mut causes = self.node_causes(name);
        causes.retain(|cause| reasons.contains(&cause.reason.as_str()));
        causes
    }

    /// Returns the findings about a connection from an object, or a request through it.
    pub fn connect(&self, from: &ObjectId, to: &Destination) -> Vec<Finding> {
        if self.depth.get() >= MAX_DEPTH {
            return vec![too_deep(from)];
        }
        let running = (from.clone(), to.to_string());
        if !self.connections.borrow_mut().insert(running.clone()) {
            return Vec::new();
        }
        let findings = self.nested(from, &|| self.registry.connect(self, from, to));
        self.connections.borrow_mut().remove(&running);
        findings
    }

    /// Returns the finding that an object does not exist, with similar objects as evidence.
    pub fn not_found(&self, id: &ObjectId) -> Finding {
        let mut finding = Finding::broken("NotFound", id.clone(), "does not exist");
        finding.evidence = self.namesakes(id);
        match self.similar_name(id) {
            Some(name) => {
                let article = if id.kind.starts_with(['A', 'E', 'I', 'O']) {
                    "an"
                } else {
                    "a"
                };
                finding.evidence(format!(
                    "{article} {} with a similar name exists: {name}",
                    id.kind
                ))
            }
            None => finding,
        }
    }

    fn nested(&self, id: &ObjectId, explain: &dyn Fn() -> ExplainResult) -> Vec<Finding> {
        self.depth.set(self.depth.get() + 1);
        let mut findings = explain().unwrap_or_else(|error| vec![error.finding(id.clone())]);
        self.depth.set(self.depth.get() - 1);
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
        bounds::apply(&mut findings);
        findings
    }
}

fn too_deep(id: &ObjectId) -> Finding {
    let message = format!(
        "was not checked, because the chain is too long; run: orlop why {}",
        id.arguments()
    );
    Finding::unknown("ChainTooLong", id.clone(), message)
}
