//! Registry of the explanations of kinds.

use api_typed::object::TypedObject;
use explain_types::{Finding, ObjectId, Permission, Verdict};
use serde_json::Value;

use super::Context;
use crate::destination::Destination;
use crate::view::Unreadable;

/// Findings about an object. An error becomes the finding that its state is unknown.
pub type ExplainResult = Result<Vec<Finding>, Unreadable>;

/// Explanation of an object as JSON.
type ExplainJson = fn(&Context<'_>, &ObjectId, &Value) -> ExplainResult;
/// Check of a part of the cluster that is no API object, such as its servers.
type CheckCluster = fn(&Context<'_>) -> Vec<Finding>;
/// Explanation of a connection.
type ExplainConnection = fn(&Context<'_>, &ObjectId, &Destination) -> ExplainResult;
/// Changes the findings about an object.
type Amend = fn(&Context<'_>, &ObjectId, &mut Vec<Finding>);
/// Decides whether an object is searched for problems.
type Filter = fn(&Context<'_>, &ObjectId) -> bool;
/// Reads and explains an object. The result is `None` if it does not exist.
type ExplainId = Box<dyn Fn(&Context<'_>, &ObjectId) -> Result<Option<Vec<Finding>>, Unreadable>>;

/// Explanations by kind.
#[derive(Default)]
pub struct Registry {
    kinds: Vec<Entry>,
    terminating: Vec<ExplainJson>,
    other_kinds: Option<ExplainJson>,
    connections: Option<ExplainConnection>,
    pub(super) amendments: Vec<Amend>,
    cluster_checks: Vec<CheckCluster>,
}

struct Entry {
    group: String,
    kind: String,
    is_listed: bool,
    filter: Option<Filter>,
    explain: ExplainId,
}

// === impl Registry ===

impl Registry {
    /// Adds the explanation of a kind. For a healthy object it returns one finding that says so.
    pub fn add<K: TypedObject>(
        &mut self,
        explain: fn(&Context<'_>, &K) -> ExplainResult,
    ) -> &mut Self {
        let explain: ExplainId = Box::new(move |cx, id| {
            cx.get::<K>(&id.namespace, &id.name)?
                .map(|object| explain(cx, &object))
                .transpose()
        });
        self.push(&K::group(&()), &K::kind(&()), explain)
    }

    /// Like [`Registry::add`], for a kind without a type in `api_typed`.
    pub fn add_json(&mut self, group: &str, kind: &str, explain: ExplainJson) -> &mut Self {
        let explain: ExplainId = Box::new(move |cx, id| {
            cx.get_json(id)?
                .map(|object| explain(cx, id, &object))
                .transpose()
        });
        self.push(group, kind, explain)
    }

    /// Leaves the kind that was added last out of the search for the cluster's problems.
    pub fn only_when_asked(&mut self) {
        if let Some(entry) = self.kinds.last_mut() {
            entry.is_listed = false;
        }
    }

    /// Declares that objects of the kind that was added last record an attempt, whose failure breaks nothing by itself.
    /// Among the cluster's problems it is a notice, and only while it passes `filter`.
    pub fn record_kind(&mut self, filter: Filter) {
        if let Some(entry) = self.kinds.last_mut() {
            entry.filter = Some(filter);
        }
    }

    /// Returns the findings about an object that count as problems of the cluster.
    pub fn listed_findings(&self, cx: &Context<'_>, id: &ObjectId) -> Vec<Finding> {
        let entry = self
            .kinds
            .iter()
            .find(|entry| entry.kind == id.kind && entry.group == id.group);
        let Some(entry) = entry else {
            // Many custom resources have no condition at all, which needs nobody.
            let mut findings = cx.explain_subject(id);
            findings.retain(|finding| {
                finding.verdict == Verdict::Broken || finding.reason == "Undecodable"
            });
            return findings;
        };

        let Some(filter) = entry.filter else {
            return cx.explain_subject(id);
        };
        let mut findings = if filter(cx, id) {
            cx.explain_subject(id)
        } else {
            Vec::new()
        };
        for finding in findings
            .iter_mut()
            .filter(|finding| finding.verdict == Verdict::Broken)
        {
            finding.verdict = Verdict::Notice;
        }
        findings
    }

    /// Adds an explanation that runs for each object that is being deleted, before the explanation
    /// for its kind.
    pub fn add_for_terminating(&mut self, explain: ExplainJson) {
        self.terminating.push(explain);
    }

    /// Sets the explanation of the kinds that have none of their own.
    pub fn set_for_other_kinds(&mut self, explain: ExplainJson) {
        self.other_kinds = Some(explain);
    }

    /// Sets the explanation of connections.
    pub fn set_for_connections(&mut self, explain: ExplainConnection) {
        self.connections = Some(explain);
    }

    /// Adds a change of the findings that only [`Context::explain_subject`] makes.
    pub fn add_amendment(&mut self, amend: Amend) {
        self.amendments.push(amend);
    }

    /// Adds a check that runs when the problems of the whole cluster are listed.
    pub fn add_for_cluster(&mut self, check: CheckCluster) {
        self.cluster_checks.push(check);
    }

    /// Runs the checks of [`Registry::add_for_cluster`]. They are for those who may list nodes.
    pub fn cluster_findings(&self, cx: &Context<'_>) -> Result<Vec<Finding>, Unreadable> {
        if !self.cluster_checks.is_empty() {
            cx.require(Permission::new("list", "", "nodes", ""), "")?;
        }
        Ok(self
            .cluster_checks
            .iter()
            .flat_map(|check| check(cx))
            .collect())
    }

    /// Returns the findings of these checks about one part of the cluster.
    pub fn explain_part(&self, cx: &Context<'_>, id: &ObjectId) -> Vec<Finding> {
        let mut findings = match self.cluster_findings(cx) {
            Ok(findings) => findings,
            Err(error) => return vec![error.finding(id.clone())],
        };

        let has_others = findings
            .iter()
            .any(|finding| finding.object.kind == id.kind && finding.verdict == Verdict::Healthy);
        findings.retain(|finding| finding.object == *id);
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
        if findings.is_empty() && has_others {
            findings.push(Finding::broken("NotFound", id.clone(), "does not exist"));
        }
        if findings.is_empty() {
            let missing = cx.missing_permissions().into_iter().next();
            findings.extend(
                missing.map(|permission| Unreadable::Forbidden(permission).finding(id.clone())),
            );
        }
        findings
    }

    /// Iterates over group and name of the kinds that are searched for the cluster's problems.
    pub fn listed_kinds(&self) -> impl Iterator<Item = (&str, &str)> {
        self.kinds
            .iter()
            .filter(|entry| entry.is_listed)
            .map(|entry| (entry.group.as_str(), entry.kind.as_str()))
    }

    /// Whether a kind has an explanation of its own.
    pub fn has_kind(&self, group: &str, kind: &str) -> bool {
        self.kinds().any(|known| known == (group, kind))
    }

    /// Iterates over group and name of all kinds with an explanation.
    pub fn kinds(&self) -> impl Iterator<Item = (&str, &str)> {
        self.kinds
            .iter()
            .map(|entry| (entry.group.as_str(), entry.kind.as_str()))
    }

    pub(super) fn explain(&self, cx: &Context<'_>, id: &ObjectId) -> ExplainResult {
        let mut findings = Vec::new();
        if cx.is_terminating(id)?
            && let Some(object) = cx.get_json(id)?
        {
            for explain in &self.terminating {
                findings.extend(
                    explain(cx, id, &object)
                        .unwrap_or_else(|error| vec![error.finding(id.clone())]),
                );
            }
        }
        let entry = self
            .kinds
            .iter()
            .find(|entry| entry.kind == id.kind && entry.group == id.group);
        let own = match (entry, self.other_kinds) {
            (Some(entry), _) => (entry.explain)(cx, id),
            (None, Some(explain)) if findings.is_empty() => cx
                .get_json(id)?
                .map(|object| explain(cx, id, &object))
                .transpose(),
            (None, _) => Ok(Some(Vec::new())),
        };
        match own {
            Ok(Some(own)) => findings.extend(own),
            Ok(None) => findings.push(cx.not_found(id)),
            Err(error) => findings.push(error.finding(id.clone())),
        }
        if Verdict::of(&findings) > Verdict::Notice {
            findings.retain(|finding| finding.verdict != Verdict::Healthy);
        }
        Ok(findings)
    }

    pub(super) fn connect(
        &self,
        cx: &Context<'_>,
        from: &ObjectId,
        to: &Destination,
    ) -> ExplainResult {
        match self.connections {
            Some(explain) => explain(cx, from, to),
            None => Ok(vec![Finding::unknown(
                "NoExplanation",
                from.clone(),
                format!("cannot be followed to {to}"),
            )]),
        }
    }

    fn push(&mut self, group: &str, kind: &str, explain: ExplainId) -> &mut Self {
        self.kinds.push(Entry {
            group: group.into(),
            kind: kind.into(),
            is_listed: true,
            filter: None,
            explain,
        });
        self
    }
}
