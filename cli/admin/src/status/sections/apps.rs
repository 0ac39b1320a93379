//! Section about Apps: whether their last revisions have succeeded.

use api::component::json;
use api_typed::app::App;
use explain_types::Verdict;
use serde::Deserialize as _;
use serde_json::Value;

use crate::status::fields::{self, text_at};
use crate::status::observation::{APPS, Observation, Reading};
use crate::status::report::{Finding, Health, Section};

/// Key of the section.
pub const KEY: &str = "apps";
/// Kind of the objects.
pub const KIND: &str = "App";

/// Checks that each App runs the revision that it declares.
pub fn check(observation: &Observation) -> Reading<Section> {
    let result = |app: &Value| check_app(observation, app).map(|it| it.about(KIND, app));
    Ok(Section::counting(observation.objects(APPS)?.values().map(result).collect(), "ready"))
}

/// Decodes an App. `None` if it is invalid.
pub fn parse(app: &Value) -> Option<App> {
    App::deserialize(app).ok()
}

/// Returns the App that controls an object, if it could be read.
pub(super) fn owner(observation: &Observation, object: &Value) -> Option<App> {
    let name = text_at(json::controller_of(object).filter(|owner| owner["kind"] == KIND)?, "/name");
    let app = observation.get(APPS, fields::namespace(object), name).ok()??;
    parse(app).filter(|_| fields::is_controlled_by(object, app))
}

fn check_app(observation: &Observation, app: &Value) -> Option<Finding> {
    let Some(app) = parse(app) else {
        return Some(Health::Unknown.finding("Invalid", "it cannot be decoded"));
    };
    let state = explain_types::apps::state(&app, observation.server.now);
    let message = match state.evidence.first() {
        Some(details) => format!("{}: {details}", state.message),
        None => state.message,
    };
    (state.verdict != Verdict::Healthy).then(|| Health::from(state.verdict).finding(&state.reason, message))
}
