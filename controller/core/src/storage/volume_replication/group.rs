//! Finds the *groups*: volumes that are copied at the same point in time and move together.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::annotations::SAME_NODE_AS;
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use api_typed::replication::{MoveRequest, Obstacle, Record};
use api_typed::shared_volume::is_shared;
use k8s_openapi::api::core::v1::Pod;

use super::nodes::MAX_VOLUMES;
use super::volume::Volume;
use crate::framework::cache::Cache;
use crate::storage::binding::claim_of;

/// Volumes with one primary and one replica. It is never empty.
pub(super) struct Group<'a> {
    pub volumes: Vec<Volume<'a>>,
}

/// Returns the groups, and writes their names into the records.
pub(super) fn groups<'a>(volumes: Vec<Volume<'a>>, cache: &Cache) -> Vec<Group<'a>> {
    let moving_groups = volumes
        .iter()
        .filter(|volume| volume.record.takeover.is_some());
    let moving_groups: BTreeSet<String> = moving_groups
        .map(|volume| volume.record.group.clone())
        .collect();

    // Volumes that share a user belong together, but no volume joins a group that is moving.
    let singles = volumes.into_iter().map(|volume| Group {
        volumes: vec![volume],
    });
    let linked = merge(singles.collect(), &|_, volume| {
        if moving_groups.contains(&volume.record.group) {
            return Vec::new();
        }
        users(volume, cache)
            .iter()
            .map(|user| format!("{}/{user}", volume.record.primary))
            .collect()
    });

    // A group outlives its pods, unless only a part of it must move.
    let mut groups = merge(linked, &|group, volume| {
        let name = &volume.record.group;
        let destination = if moving_groups.contains(name) {
            None
        } else {
            group.destination()
        };
        vec![format!("{name}/{}", destination.unwrap_or_default())]
    });

    // When a group splits, the part that stays keeps the name.
    let staying = groups.iter().filter(|group| group.destination().is_none());
    let mut names: BTreeSet<String> = staying.map(|group| group.record().group.clone()).collect();
    for group in &mut groups {
        let mut name = group.record().group.clone();
        if group.destination().is_some() && !names.insert(name.clone()) {
            name = group.volumes[0].unique_group_name();
        }
        for volume in &mut group.volumes {
            volume.record.group.clone_from(&name);
        }
    }

    // The groups whose pods fit come first, so that no other group takes their room.
    groups.sort_by_key(|group| {
        let record = group.record();
        let is_immovable = matches!(record.obstacle, Some(Obstacle::Immovable(_)));
        (record.replica.is_none(), is_immovable)
    });
    groups
}

/// Returns a name for each pod, template and set of claims that needs a volume on its node.
fn users(volume: &Volume, cache: &Cache) -> Vec<String> {
    let mut users: Vec<String> = volume.pods.iter().map(|pod| pod.uid().to_owned()).collect();
    let Some(claim) = claim_of(cache, volume.object) else {
        return users;
    };
    let templates = volume.templates.iter();
    users.extend(templates.filter_map(|template| template.user_of(claim.name())));

    // This annotation covers the services of an App that have no workload between their runs.
    let peers = claim.annotation(SAME_NODE_AS).unwrap_or_default();
    for name in peers
        .split_terminator(',')
        .take(MAX_VOLUMES)
        .chain([claim.name()])
    {
        users.push(format!("{}/claim/{name}", claim.namespace()));
    }
    users
}

/// Merges the groups whose volumes have a *link* in common: any of the strings that `links`
/// returns.
fn merge<'a>(
    groups: Vec<Group<'a>>,
    links: &dyn Fn(&Group, &Volume) -> Vec<String>,
) -> Vec<Group<'a>> {
    let mut merged: BTreeMap<usize, (Group<'a>, Vec<String>)> = BTreeMap::new();
    let mut group_by_link: BTreeMap<String, usize> = BTreeMap::new();
    for (index, mut group) in groups.into_iter().enumerate() {
        let mut group_links: Vec<String> = group
            .volumes
            .iter()
            .flat_map(|volume| links(&group, volume))
            .collect();
        let linked_groups: Vec<_> = group_links
            .iter()
            .filter_map(|link| merged.remove(group_by_link.get(link)?))
            .collect();
        for (other, other_links) in linked_groups {
            group.volumes.extend(other.volumes);
            group_links.extend(other_links);
        }

        // The oldest volume comes first, so that a further one does not rename the group.
        group.volumes.sort_by_key(|volume| {
            (
                volume.stored.is_none(),
                volume.object.creation_timestamp(),
                volume.object.key(),
            )
        });
        group_by_link.extend(group_links.iter().map(|link| (link.clone(), index)));
        merged.insert(index, (group, group_links));
    }
    merged.into_values().map(|(group, _)| group).collect()
}

// === impl Group ===

impl<'a> Group<'a> {
    /// Returns the record of the first volume.
    pub fn record(&self) -> &Record {
        &self.volumes[0].record
    }

    /// Returns the first move request among the volumes. A request moves the whole group.
    pub fn request(&self) -> Option<&MoveRequest> {
        self.volumes
            .iter()
            .find_map(|volume| volume.request.as_ref())
    }

    /// Returns the node to which a user moves the group, unless that is the primary.
    pub fn destination(&self) -> Option<&str> {
        self.request()
            .map(|request| request.to.as_str())
            .filter(|to| *to != self.record().primary)
    }

    /// Removes the requests for the node of [`Self::request`], and says why.
    pub fn refuse(&mut self, why: &str) {
        let request = self.request().cloned();
        for volume in &mut self.volumes {
            if volume.request == request {
                volume.refuse(why);
            }
        }
    }

    /// Returns the pods of the templates that need the volumes on their node.
    pub fn template_pods(&self) -> Vec<&Pod> {
        self.volumes
            .iter()
            .filter(|volume| !is_shared(volume.object))
            .flat_map(|volume| &volume.templates)
            .map(|template| &template.pod)
            .collect()
    }

    /// Returns the pods that must follow the volumes. Those on other nodes use them through the
    /// network.
    pub fn pods(&self) -> Vec<&'a Pod> {
        let primary = self.record().primary.as_str();
        let mut pods = Vec::new();
        for volume in &self.volumes {
            for &pod in &volume.pods {
                let must_follow = match node_name(pod) {
                    Some(node) => node == primary,
                    // An unscheduled pod can use a shared volume from any node.
                    None => !is_shared(volume.object),
                };
                if must_follow {
                    pods.push(pod);
                }
            }
        }
        pods
    }
}
