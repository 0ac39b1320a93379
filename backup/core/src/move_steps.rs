//! Decides whether the move of a volume may begin, and the order of its steps.
//!
//! Each step follows from the PersistentVolume and the files of the two nodes, so an interrupted
//! move continues where it has stopped.

use command_plan::{Action, Impact, Object, Plan};

use crate::volume_file::{Age, Choice, FoundFile, Summary, compare};

/// File of a volume on the node that it comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceFile {
    /// The file has the name of the volume, so pods can use it.
    Usable,
    /// The move has renamed the file, so pods cannot use it.
    Renamed,
    /// There is no file, or the node is lost.
    Missing,
}

/// Facts about a volume that is assigned to its new node, and still records its previous node.
#[derive(Clone, Copy, Debug)]
pub struct MoveState {
    /// File on the previous node.
    pub source: SourceFile,
    /// Whether the new node has a file.
    pub is_at_destination: bool,
    /// Whether this command has made that file.
    pub is_copied: bool,
}

/// Step of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Deletes the pods on the previous node, and renames the file when they have stopped.
    Stop,
    /// Copies the renamed file. The copy gets its name when it is complete.
    Copy,
    /// Deletes the renamed file.
    DeleteSource,
    /// Keeps the renamed file for `orlop volume recover`. This command did not make the file on the
    /// new node, so that file may hold other data.
    SetSourceAside,
    /// Removes the record of the previous node.
    Finish,
}

/// First action of a move on the new node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The node has no file of the volume, so the copy needs no preparation.
    Copy,
    /// The node's file is set aside to make room for the copy.
    Replace,
    /// The node's file is used instead of a copy.
    Adopt,
}

/// Reason why a move cannot begin or continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MoveRefusal {
    /// Both nodes have different data. The field describes the file of the new node.
    #[error(
        "{0}. Use that file with --adopt, or replace it with --overwrite; the other file stays for \
         a day if space allows"
    )]
    Differs(String),
    /// Only this new node has a file.
    #[error(
        "its node is lost or does not have its data, but node {0} has a file of the volume; use it \
         with --adopt"
    )]
    OnlyAtDestination(String),
    /// Neither node has a file.
    #[error("its node is lost or does not have its data; use `orlop backup restore-volumes`")]
    NoData,
}

/// Decides how a move begins, given the files on the present node and on the new node.
///
/// # Errors
/// When there is nothing to copy, or the user must choose between two files.
pub fn start(
    source: Option<&FoundFile>,
    destination: Option<&FoundFile>,
    choice: Choice,
) -> Result<Start, MoveRefusal> {
    let present: Option<Summary> = source.and_then(|file| file.summary);
    match (source, destination) {
        (None, None) => Err(MoveRefusal::NoData),
        (Some(_), None) => Ok(Start::Copy),
        (_, Some(_)) if choice.adopt => Ok(Start::Adopt),
        (None, Some(file)) => Err(MoveRefusal::OnlyAtDestination(file.node.clone())),
        // Copy even if both files are equal now, because pods write until they are stopped.
        (_, Some(file)) if choice.overwrite || compare(file.summary, present) == Age::Same => {
            Ok(Start::Replace)
        }
        (_, Some(file)) => Err(MoveRefusal::Differs(
            file.describe(present, "the present one"),
        )),
    }
}

/// Returns the next step of a move.
///
/// # Errors
/// When neither node has a file.
pub fn next_step(state: MoveState) -> Result<Step, MoveRefusal> {
    match (state.source, state.is_at_destination) {
        (SourceFile::Usable, _) => Ok(Step::Stop),
        (SourceFile::Renamed, false) => Ok(Step::Copy),
        (SourceFile::Renamed, true) if state.is_copied => Ok(Step::DeleteSource),
        (SourceFile::Renamed, true) => Ok(Step::SetSourceAside),
        (SourceFile::Missing, true) => Ok(Step::Finish),
        (SourceFile::Missing, false) => Err(MoveRefusal::NoData),
    }
}

/// Adds the volume of a claim to the plan of a move to the node `to`. `claim` is `NAMESPACE/NAME`,
/// and `start` is `None` if the volume is on that node already.
pub fn add_to_plan(plan: &mut Plan, claim: &str, to: &str, start: Option<Start>) {
    let object = Object::with_key("PersistentVolumeClaim", claim);
    let Some(start) = start else {
        let summary = format!("keep {claim} on node {to}");
        plan.steps
            .push(command_plan::Step::new(Action::Keep, object, summary));
        return;
    };

    plan.interruptions.push(Impact::new(
        &object,
        &format!("its pods are stopped until its data is on node {to}"),
    ));
    if start == Start::Adopt {
        plan.data_loss.push(Impact::new(
            &object,
            &format!("it gets the file that node {to} has"),
        ));
    }
    plan.steps.push(command_plan::Step::new(
        Action::Update,
        object,
        format!("move {claim} to node {to}"),
    ));
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn plan_announces_the_stop_of_the_pods_and_an_adopted_file() {
        let mut plan = Plan::default();
        add_to_plan(&mut plan, "shop/here", "b", None);
        add_to_plan(&mut plan, "shop/copied", "b", Some(Start::Copy));
        add_to_plan(&mut plan, "shop/adopted", "b", Some(Start::Adopt));

        let names = |impacts: &[Impact]| {
            impacts
                .iter()
                .map(|impact| impact.object.name.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(names(&plan.interruptions), ["copied", "adopted"]);
        assert_eq!(names(&plan.data_loss), ["adopted"]);
        assert_eq!(
            plan.lines()[..2],
            ["keep shop/here on node b", "move shop/copied to node b"]
        );
    }

    #[test]
    fn source_is_deleted_only_by_the_command_that_has_copied_it() {
        let step = |source, is_at_destination, is_copied| {
            next_step(MoveState {
                source,
                is_at_destination,
                is_copied,
            })
        };
        assert_eq!(step(SourceFile::Usable, true, false), Ok(Step::Stop));
        assert_eq!(step(SourceFile::Renamed, false, false), Ok(Step::Copy));
        assert_eq!(
            step(SourceFile::Renamed, true, true),
            Ok(Step::DeleteSource)
        );
        assert_eq!(
            step(SourceFile::Renamed, true, false),
            Ok(Step::SetSourceAside)
        );
        assert_eq!(
            step(SourceFile::Missing, false, false),
            Err(MoveRefusal::NoData)
        );
    }

    #[test]
    fn file_on_the_new_node_needs_a_choice() {
        let [older, newer] = [1, 2].map(|second| {
            let summary = Summary {
                modified: Timestamp::from_second(second).unwrap(),
                ..Summary::default()
            };
            FoundFile {
                node: format!("node-{second}"),
                summary: Some(summary),
            }
        });
        let none = Choice::default();
        let adopt = Choice {
            adopt: true,
            overwrite: false,
        };
        let refusal = start(Some(&older), Some(&newer), none)
            .unwrap_err()
            .to_string();
        assert!(
            refusal.starts_with("node node-2 has a file of the volume that is newer"),
            "{refusal}"
        );
        assert_eq!(
            start(
                Some(&older),
                Some(&newer),
                Choice {
                    overwrite: true,
                    ..none
                }
            ),
            Ok(Start::Replace)
        );
        assert_eq!(start(None, Some(&newer), adopt), Ok(Start::Adopt));
        assert!(
            start(
                None,
                Some(&newer),
                Choice {
                    overwrite: true,
                    ..none
                }
            )
            .is_err()
        );
    }
}
