//! Finds the volumes that are cut and moved together.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::object::Object as _;
use api_typed::pod::node_name;
use api_typed::replication::{MoveRequest, Record};
use api_typed::shared_volume::is_shared;
use k8s_openapi::api::core::v1::Pod;

use super::volume::Volume;

/// Volumes with one primary and one replica. It is never empty.
pub(super) struct Group<'a> {
    pub volumes: Vec<Volume<'a>>,
}

/// Returns the groups, and writes their names into the records.
pub(super) fn groups(volumes: Vec<Volume<'_>>) -> Vec<Group<'_>> {
    let moving = volumes.iter().filter(|it| it.record.takeover.is_some());
    let moving: BTreeSet<String> = moving.map(|it| it.record.group.clone()).collect();

    // Pods link volumes. A group that is moving gets no further ones.
    let singles = volumes.into_iter().map(|volume| Group {
        volumes: vec![volume],
    });
    let linked = merge(singles.collect(), &|_, volume| {
        let pods = volume
            .pods
            .iter()
            .filter(|_| !moving.contains(&volume.record.group));
        pods.map(|pod| format!("{}/{}", volume.record.primary, pod.uid()))
            .collect()
    });

    // A group outlives its pods, unless only a part of it must move.
    let mut groups = merge(linked, &|group, volume| {
        let name = &volume.record.group;
        let destination = group.destination().filter(|_| !moving.contains(name));
        vec![format!("{name}/{}", destination.unwrap_or_default())]
    });

    let staying = groups.iter().filter(|group| group.destination().is_none());
    let mut names: BTreeSet<String> = staying.map(|group| group.record().group.clone()).collect();
    for group in &mut groups {
        let mut name = group.record().group.clone();
        if group.destination().is_some() && !names.insert(name.clone()) {
            name = group.volumes[0].unique_group();
        }
        group
            .volumes
            .iter_mut()
            .for_each(|volume| volume.record.group.clone_from(&name));
    }
    groups
}

/// Merges the groups whose volumes have a link in common.
fn merge<'a>(
    groups: Vec<Group<'a>>,
    links: &dyn Fn(&Group, &Volume) -> Vec<String>,
) -> Vec<Group<'a>> {
    let mut merged: BTreeMap<usize, (Group<'a>, Vec<String>)> = BTreeMap::new();
    let mut owners: BTreeMap<String, usize> = BTreeMap::new();
    for (index, mut group) in groups.into_iter().enumerate() {
        let mut own: Vec<String> = group
            .volumes
            .iter()
            .flat_map(|volume| links(&group, volume))
            .collect();
        let others: Vec<_> = own
            .iter()
            .filter_map(|link| merged.remove(owners.get(link)?))
            .collect();
        for (other, other_links) in others {
            group.volumes.extend(other.volumes);
            own.extend(other_links);
        }

        // The oldest volume comes first, so that a further one does not rename the group.
        group.volumes.sort_by_key(|it| {
            (
                it.stored.is_none(),
                it.object.creation_timestamp(),
                it.object.key(),
            )
        });
        owners.extend(own.iter().map(|link| (link.clone(), index)));
        merged.insert(index, (group, own));
    }
    merged.into_values().map(|(group, _)| group).collect()
}

// === impl Group ===

impl<'a> Group<'a> {
    /// Returns the record of the first volume.
    pub fn record(&self) -> &Record {
        &self.volumes[0].record
    }

    /// Returns the request of any volume. It moves all of them.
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
        self.volumes
            .iter_mut()
            .filter(|it| it.request == request)
            .for_each(|volume| volume.refuse(why));
    }

    /// Returns the pods that must follow the volumes. Those on other nodes use them through the network.
    pub fn pods(&self) -> Vec<&'a Pod> {
        let primary = self.record().primary.as_str();
        let pods = self.volumes.iter().flat_map(|volume| {
            // A pod of a shared volume that is not scheduled yet can go to any node.
            let is_exclusive = !is_shared(volume.object);
            let pods = volume.pods.iter().copied();
            pods.filter(move |pod| node_name(pod).map_or(is_exclusive, |node| node == primary))
        });
        pods.collect()
    }
}
