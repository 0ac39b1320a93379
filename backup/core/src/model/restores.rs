//! Effects of restores and moves in the model, and the checks of their results.

use api_typed::local_volume::DRIVER;
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, ObjectReference, PersistentVolume, PersistentVolumeClaim,
};

use super::world::{Data, NAMESPACE, NODES, Name, Outcome, Stop, Volume, VolumeId, World, require};
use crate::catalog::Wanted;
use crate::claim::{self, ClaimAction, ClaimState, RESTORED_FROM};
use crate::manifest::ClusterId;
use crate::move_steps::{self, MoveState, SourceFile, Start, Step};
use crate::switch_steps::{self, SwitchState};
use crate::volume_file::{self, Assignment, BackedUp, Choice, FileAction, FoundFile, VolumeState};

/// Plan for one claim.
struct Plan {
    claim: &'static str,
    /// Volume afterwards.
    volume: Volume,
    action: FileAction,
    backup: Option<Data>,
}

fn claim_object(name: &str, volume: &Volume) -> PersistentVolumeClaim {
    let mut claim = PersistentVolumeClaim::default();
    (claim.metadata.namespace, claim.metadata.name) =
        (Some(NAMESPACE.to_owned()), Some(name.to_owned()));
    claim.spec.get_or_insert_default().volume_name = Some(volume.id.to_string());
    claim
}

fn volume_object(claim: &str, volume: &Volume) -> PersistentVolume {
    let mut object = PersistentVolume::default();
    object.metadata.name = Some(volume.id.to_string());
    let annotations = object.metadata.annotations.insert(Default::default());
    annotations.insert(
        "pv.kubernetes.io/provisioned-by".to_owned(),
        DRIVER.to_owned(),
    );
    annotations.extend(
        volume
            .restored_from
            .map(|id| (RESTORED_FROM.to_owned(), id.to_string())),
    );
    let spec = object.spec.get_or_insert_default();
    let namespace = Some(NAMESPACE.to_owned());
    let name = Some(claim.to_owned());
    spec.claim_ref = Some(ObjectReference {
        namespace,
        name,
        ..ObjectReference::default()
    });
    spec.csi = Some(CSIPersistentVolumeSource {
        driver: DRIVER.to_owned(),
        volume_handle: volume.id.to_string(),
        volume_attributes: Some([("node".to_owned(), volume.node.to_owned())].into()),
        ..CSIPersistentVolumeSource::default()
    });
    object
}

impl World {
    pub fn restore_cluster(&mut self, pick: Option<usize>) -> Outcome {
        let index = self.select(pick, Wanted::default())?;
        let id = self.next_number().to_string();
        let backup = &self.backups[index];
        self.cluster = ClusterId {
            id,
            ..backup.manifest.cluster.clone()
        };
        self.objects = backup.objects.clone();
        Ok(())
    }

    pub fn restore_volumes(
        &mut self,
        pick: Option<usize>,
        to: &'static str,
        choice: Choice,
    ) -> Outcome {
        let index = self.select(
            pick,
            Wanted {
                cluster: Some(&self.cluster),
                namespace: None,
            },
        )?;
        let mut outcome = Ok(());
        for (claim, volume) in self.objects.clone() {
            match self.plan(index, (claim, volume), to, choice) {
                Ok(plan) => self.execute(&plan, choice)?,
                Err(stop) => outcome = Err(stop),
            }
        }
        outcome
    }

    pub fn restore_namespace(
        &mut self,
        pick: Option<usize>,
        to: &'static str,
        choice: Choice,
    ) -> Outcome {
        let index = self.select(
            pick,
            Wanted {
                cluster: Some(&self.cluster),
                namespace: Some(NAMESPACE),
            },
        )?;
        let volumes: Vec<_> = self
            .objects
            .iter()
            .map(|(claim, volume)| volume_object(claim, volume))
            .collect();
        let mut plans = Vec::new();
        let mut switches = Vec::new();
        for (&claim, &stored) in &self.backups[index].objects {
            let present = self.objects.get(claim).copied();
            let object = claim_object(claim, &stored);
            let present_object = present.map(|volume| claim_object(claim, &volume));
            let state = ClaimState {
                stored: &object,
                present: present_object.as_ref(),
                volumes: &volumes,
                skips_data: false,
                choice,
            };
            let plan = match claim::decide(&state).map_err(|_| Stop::Refused)? {
                ClaimAction::WithoutData(_) => {
                    return Err(Stop::Violation("a claim is left without its data"));
                }
                ClaimAction::Bind(_) => {
                    self.plan(index, (claim, present.unwrap_or(stored)), to, choice)?
                }
                ClaimAction::Replace(_) => {
                    let mut volume = present.unwrap();
                    if volume.id != stored.id {
                        volume.restored_from = Some(stored.id);
                    }
                    if self.lost_nodes.contains(volume.node) {
                        plans.push((self.plan(index, (claim, volume), to, choice)?, stored));
                        continue;
                    }
                    let backup = self.backed_up(index, stored.id);
                    require(
                        backup.is_some() && volume.moving_from.is_none(),
                        Stop::Refused,
                    )?;
                    let plan = Plan {
                        claim,
                        volume,
                        action: FileAction::Upload { replace: true },
                        backup,
                    };
                    if self.live_data(claim).is_some() {
                        switches.push(plan);
                        continue;
                    }
                    plan
                }
            };
            plans.push((plan, stored));
        }
        for (plan, stored) in plans {
            self.execute(&plan, choice)?;
            let volume = self.objects[plan.claim];
            let is_same = volume.id == stored.id || volume.restored_from == Some(stored.id);
            require(
                is_same,
                Stop::Violation("a restore has succeeded with another volume"),
            )?;
        }
        self.replace_in_place(&switches)
    }

    /// Switches claims to the data of a backup. After a crash, the command is repeated or given up.
    fn replace_in_place(&mut self, plans: &[Plan]) -> Outcome {
        let before = Vec::from_iter(plans.iter().map(|plan| self.live_data(plan.claim)));
        let number = self.next_number();
        if let Err(stop) = self.switch(plans, number) {
            // Claims that have the same data as the backup do not count.
            let differing = || {
                plans
                    .iter()
                    .zip(&before)
                    .filter(|(plan, old)| plan.backup != **old)
            };
            let has_old = differing().any(|(plan, old)| self.live_data(plan.claim) == *old);
            let has_new = differing().any(|(plan, _)| self.live_data(plan.claim) == plan.backup);
            require(
                !(has_old && has_new),
                Stop::Violation("a restore has left old and new data usable"),
            )?;

            require(stop == Stop::Crashed && number.is_multiple_of(2), stop)?;
            self.effects_until_crash = None;
            self.switch(plans, number)?;
        }

        for (plan, old) in plans.iter().zip(before) {
            let kept = self.file(plan.volume.node, plan.volume.id, Name::Kept(number));
            require(
                kept == old,
                Stop::Violation("a restore has not kept the previous data"),
            )?;
            let has_data = self.live_data(plan.claim) == plan.backup;
            require(
                has_data,
                Stop::Violation("a restore has succeeded without the data"),
            )?;
        }
        Ok(())
    }

    fn switch(&mut self, plans: &[Plan], number: u64) -> Outcome {
        use switch_steps::Step::{Done, SetAside, Use, Write};
        for step in [Write]
            .into_iter()
            .chain(switch_steps::WITHOUT_PODS)
            .chain([Done])
        {
            for plan in plans {
                let Volume { id, node, .. } = plan.volume;
                let has = |name| self.file(node, id, name).is_some();
                let state = SwitchState {
                    has_present: has(Name::Usable),
                    has_incoming: has(Name::Incoming(number)),
                    has_kept: has(Name::Kept(number)),
                };
                if switch_steps::next_step(state) != step {
                    continue;
                }
                match step {
                    Write => {
                        self.effect()?;
                        self.files
                            .insert((node, id, Name::Incoming(number)), plan.backup.unwrap());
                    }
                    SetAside => self.rename(node, id, Name::Usable, Name::Kept(number))?,
                    Use => self.rename(node, id, Name::Incoming(number), Name::Usable)?,
                    Done => self.assign(plan.claim, plan.volume)?,
                }
            }
        }
        Ok(())
    }

    pub fn move_volume(
        &mut self,
        claim: &'static str,
        to: &'static str,
        choice: Choice,
    ) -> Outcome {
        let mut volume = *self.objects.get(claim).ok_or(Stop::Refused)?;
        let id = volume.id;
        let before = self.live_data(claim);
        require(!self.lost_nodes.contains(to), Stop::Refused)?;
        if volume.moving_from.is_none() && volume.node != to {
            let source = before.map(|data| found(volume.node, data));
            let destination = self.any_file(to, id).map(|data| found(to, data));
            match move_steps::start(source.as_ref(), destination.as_ref(), choice)
                .map_err(|_| Stop::Refused)?
            {
                Start::Copy => {}
                Start::Replace => [Name::Renamed, Name::Usable]
                    .into_iter()
                    .try_for_each(|file| self.set_aside(to, id, file))?,
                Start::Adopt => self.make_usable(to, id)?,
            }
            self.set_aside(volume.node, id, Name::Renamed)?;
            volume = Volume {
                node: to,
                moving_from: Some(volume.node),
                ..volume
            };
            self.assign(claim, volume)?;
        }
        if volume.moving_from == Some(to) {
            let has_copy = self.files.contains_key(&(volume.node, id, Name::Usable));
            require(
                !has_copy
                    && !self.lost_nodes.contains(volume.node)
                    && self.any_file(to, id).is_some(),
                Stop::Refused,
            )?;
            self.make_usable(to, id)?;
        } else {
            require(volume.node == to, Stop::Refused)?;
            match volume.moving_from {
                Some(from) => self.finish_move(id, from, to)?,
                None => require(before.is_some(), Stop::Refused)?,
            }
        }
        self.assign(
            claim,
            Volume {
                node: to,
                moving_from: None,
                ..volume
            },
        )?;
        let after = self.live_data(claim);
        let has_data = after.is_some() && (after == before || before.is_none() || choice.adopt);
        require(
            has_data,
            Stop::Violation("a move has succeeded without the data"),
        )
    }

    fn finish_move(&mut self, id: VolumeId, from: &'static str, to: &'static str) -> Outcome {
        let mut is_copied = false;
        loop {
            let source = match (
                self.file(from, id, Name::Usable),
                self.file(from, id, Name::Renamed),
            ) {
                (Some(_), _) => SourceFile::Usable,
                (None, Some(_)) => SourceFile::Renamed,
                (None, None) => SourceFile::Missing,
            };
            let state = MoveState {
                source,
                is_at_destination: self.file(to, id, Name::Usable).is_some(),
                is_copied,
            };
            match move_steps::next_step(state).map_err(|_| Stop::Refused)? {
                Step::Stop => self.rename(from, id, Name::Usable, Name::Renamed)?,
                Step::Copy => {
                    self.effect()?;
                    self.files.insert(
                        (to, id, Name::Usable),
                        self.files[&(from, id, Name::Renamed)],
                    );
                    is_copied = true;
                }
                Step::DeleteSource => {
                    self.effect()?;
                    self.files.remove(&(from, id, Name::Renamed));
                }
                Step::SetSourceAside => self.set_aside(from, id, Name::Renamed)?,
                Step::Finish => return Ok(()),
            }
        }
    }

    fn plan(
        &self,
        index: usize,
        (claim, volume): (&'static str, Volume),
        to: &'static str,
        choice: Choice,
    ) -> Outcome<Plan> {
        let present = self.objects.get(claim);
        let target = if present.is_none() || self.lost_nodes.contains(volume.node) {
            to
        } else {
            volume.node
        };
        require(!self.lost_nodes.contains(target), Stop::Refused)?;
        let moving_from = present.and_then(|volume| volume.moving_from);
        require(
            moving_from.is_none_or(|from| self.any_file(from, volume.id).is_none()),
            Stop::Refused,
        )?;
        let assignment = match present {
            _ if target != volume.node => Assignment::Elsewhere,
            Some(_) => Assignment::Bound,
            None => Assignment::Unbound,
        };
        let files = Vec::from_iter(
            NODES
                .into_iter()
                .filter_map(|node| Some(found(node, self.any_file(node, volume.id)?))),
        );
        let backup = self
            .backed_up(index, volume.id)
            .or_else(|| self.backed_up(index, volume.restored_from?));
        let stored = backup.map_or(BackedUp::Missing, |data| BackedUp::Data(data.summary()));
        let state = VolumeState {
            target,
            assignment,
            files: &files,
            backup: stored,
        };
        let action = volume_file::decide(&state, choice).map_err(|_| Stop::Refused)?;
        let node = match &action {
            FileAction::Use(file) => NODES.into_iter().find(|node| *node == file.node).unwrap(),
            _ => target,
        };
        Ok(Plan {
            claim,
            volume: Volume {
                node,
                moving_from: None,
                ..volume
            },
            action,
            backup,
        })
    }

    fn execute(&mut self, plan: &Plan, choice: Choice) -> Outcome {
        let Volume { id, node, .. } = plan.volume;
        let before = self.any_file(node, id);
        self.make_usable(node, id)?;
        if let FileAction::Upload { replace } = plan.action {
            let is_agreed = before.is_none() || before == plan.backup || choice.overwrite;
            require(
                is_agreed,
                Stop::Violation("a restore has replaced other data without --overwrite"),
            )?;
            if replace {
                self.set_aside(node, id, Name::Usable)?;
            }
            self.effect()?;
            self.files.insert(
                (node, id, Name::Usable),
                plan.backup.ok_or(Stop::Violation("nothing to upload"))?,
            );
        }
        self.assign(plan.claim, plan.volume)?;
        let after = self.live_data(plan.claim);
        let is_newer = |data: Data| after.is_some_and(|used| data.modified > used.modified);
        let hides_newer = matches!(plan.action, FileAction::Use(_))
            && NODES
                .into_iter()
                .filter_map(|node| self.any_file(node, id))
                .any(is_newer);
        require(
            !hides_newer || choice.overwrite,
            Stop::Violation("a restore has passed over a newer file"),
        )?;
        let has_data = after.is_some() && (after == plan.backup || after == before);
        require(
            has_data,
            Stop::Violation("a restore has succeeded without the data"),
        )
    }

    fn backed_up(&self, index: usize, volume: VolumeId) -> Option<Data> {
        Some(
            self.snapshots[&self.backups[index]
                .manifest
                .volumes
                .get(&volume.to_string())?
                .tree],
        )
    }

    fn any_file(&self, node: &'static str, id: VolumeId) -> Option<Data> {
        self.file(node, id, Name::Usable)
            .or_else(|| self.file(node, id, Name::Renamed))
    }

    fn assign(&mut self, claim: &'static str, volume: Volume) -> Outcome {
        self.effect()?;
        self.objects.insert(claim, volume);
        Ok(())
    }

    fn make_usable(&mut self, node: &'static str, id: VolumeId) -> Outcome {
        if self.file(node, id, Name::Usable).is_some() {
            Ok(())
        } else {
            self.rename(node, id, Name::Renamed, Name::Usable)
        }
    }

    fn set_aside(&mut self, node: &'static str, id: VolumeId, name: Name) -> Outcome {
        let replaced = Name::Replaced(self.next_number());
        self.rename(node, id, name, replaced)
    }

    /// Renames a file if it exists. Like a node, it refuses a name that is taken.
    fn rename(&mut self, node: &'static str, id: VolumeId, from: Name, to: Name) -> Outcome {
        let Some(data) = self.file(node, id, from) else {
            return Ok(());
        };
        require(self.file(node, id, to).is_none(), Stop::Refused)?;
        self.effect()?;
        self.files.remove(&(node, id, from));
        self.files.insert((node, id, to), data);
        Ok(())
    }
}

fn found(node: &str, data: Data) -> FoundFile {
    FoundFile {
        node: node.to_owned(),
        summary: Some(data.summary()),
    }
}
