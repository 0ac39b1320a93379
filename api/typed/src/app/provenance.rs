//! Who has made a revision, and from what. It is no part of the `spec`, so another commit alone is
//! no revision.

use serde::{Deserialize, Serialize};

use super::App;
use crate::object::Object as _;

/// Annotation of an App: the user who has last changed its `spec`. Admission sets it.
pub const CHANGED_BY: &str = "app.orlop.dev/changed-by";
/// Annotation of an App with a [`Provenance`] as JSON.
pub const PROVENANCE: &str = "app.orlop.dev/provenance";

/// Maximum size of [`PROVENANCE`] in bytes. The status has a copy for each revision.
const MAX_BYTES: usize = 8192;

/// What `orlop deploy` has made a `spec` from.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Provenance {
    /// Digest of that `spec`. The annotation stays when another client changes the App.
    pub digest: String,
    /// Commit that was checked out.
    pub commit: Option<Commit>,
    /// Names of the Builds that the deployment has run.
    pub builds: Vec<String>,
}

/// Git commit.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize, derive_more::Display)]
#[serde(default, rename_all = "camelCase")]
#[display("{id:.7}{}", if *is_dirty { "-dirty" } else { "" })]
pub struct Commit {
    /// Full object name.
    pub id: String,
    /// First line of the message.
    pub subject: String,
    /// Whether the project had changes that were not committed.
    pub is_dirty: bool,
}

impl Provenance {
    /// Returns the provenance of the `spec` of an App, which has this digest. `None` if that is not
    /// recorded.
    pub fn of(app: &App, digest: &str) -> Option<Self> {
        let text = app
            .annotation(PROVENANCE)
            .filter(|text| text.len() <= MAX_BYTES)?;
        // Error ignored: an invalid description must not stop a rollout.
        serde_json::from_str::<Self>(text)
            .ok()
            .filter(|provenance| provenance.digest == digest)
    }
}

#[test]
fn provenance_describes_only_the_spec_that_it_was_written_with() {
    let builds = |text: &str, digest: &str| {
        let mut app = App::default();
        app.metadata.annotations = Some([(PROVENANCE.to_owned(), text.to_owned())].into());
        Provenance::of(&app, digest).map(|provenance| provenance.builds.len())
    };
    let text = r#"{"digest": "a", "builds": ["web-1"]}"#;

    assert_eq!(builds(text, "a"), Some(1));
    assert_eq!(builds(text, "b"), None);
    assert_eq!(builds("{", "a"), None);
    assert_eq!(
        builds(&text.replace("web", &"w".repeat(MAX_BYTES)), "a"),
        None
    );
}
