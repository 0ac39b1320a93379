//! Target for the loader of Compose files.

use std::collections::BTreeMap;

use compose_model::{Options, load};

/// Loads an input as `compose.yaml`. What follows a NUL is `.env`, and what follows a second one is `other.yaml`.
pub fn compose(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let paths = ["/shop/compose.yaml", "/shop/.env", "/shop/other.yaml"].map(Into::into);
    let files = BTreeMap::from_iter(paths.into_iter().zip(text.split('\0').map(str::to_owned)));
    let options = Options {
        current_directory: "/shop".into(),
        ..Options::default()
    };
    let Ok(project) = load(&options, &files) else {
        return;
    };
    assert!(project.to_json().starts_with('{') && project.to_yaml().ends_with('\n'));
    // The translation relies on references that resolve.
    for service in project.services.values() {
        assert!(
            service
                .depends_on
                .keys()
                .all(|name| project.services.contains_key(name))
        );
        assert!(
            service
                .networks
                .keys()
                .all(|name| project.networks.contains_key(name))
        );
        assert!(
            service
                .secrets
                .iter()
                .all(|secret| project.secrets.contains_key(&secret.source))
        );
        assert!(
            service
                .configs
                .iter()
                .all(|config| project.configs.contains_key(&config.source))
        );
    }
}
