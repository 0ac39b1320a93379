//! `orlop backup inspect --describe`.

use std::io::Write as _;

use anyhow::Result;
use backup::Mode;
use serde_json::Value;

use super::{SourceArgs, open};
use crate::restored_cluster::Description;

/// Prints the description of a backup, and writes nothing to its repository.
pub(super) fn print(source: SourceArgs) -> Result<()> {
    let (contents, Some((_repository, backup))) = open(&source, Mode::ReadUnlocked)? else {
        anyhow::bail!("--describe needs a repository");
    };
    let mut description = Description {
        id: backup.id,
        time: backup.time,
        ca: contents.metadata.ca,
        ..Description::default()
    };
    description.servers.extend(
        contents
            .state
            .members
            .iter()
            .map(|(_, member)| (member.name.clone(), member.address.clone())),
    );
    for (name, why) in backup
        .manifest
        .failed
        .iter()
        .chain(&backup.manifest.failed_images)
    {
        description.warnings.insert(format!(
            "the backup could not read {name}, and has older data of it or none: {why}"
        ));
    }

    for prefix in [
        "/core/nodes/",
        "/core/pods/",
        "/core/persistentvolumes/",
        "/networking.k8s.io/ingresses/",
        "/gateway.networking.k8s.io/",
    ] {
        for (_, stored) in contents.state.snapshot.prefix(prefix.as_bytes()) {
            description.add(prefix, &serde_json::from_slice::<Value>(&stored.value())?)?;
        }
    }
    Ok(writeln!(
        std::io::stdout().lock(),
        "{}",
        serde_json::to_string(&description)?
    )?)
}
