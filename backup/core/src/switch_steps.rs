//! Decides the order of the steps that switch a volume to another file.
//!
//! A switch involves three files. Pods use the *present* file, which has the name of the volume.
//! The *incoming* file holds the data that replaces it. The *kept* file is the present file after
//! it was set aside, so that the user can undo the switch.
//!
//! The name of the kept file is chosen before the first step, and a node never renames a file to a
//! name that exists. The next step therefore follows from which files exist, and a repeated command
//! never mistakes the restored data for the previous data.

/// Files that a node has of one volume.
#[derive(Clone, Copy, Debug)]
pub struct SwitchState {
    /// Whether there is a file with the name of the volume, which pods use.
    pub has_present: bool,
    /// Whether the file that replaces it is complete.
    pub has_incoming: bool,
    /// Whether this restore has set the previous file aside.
    pub has_kept: bool,
}

/// Step of a switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Writes the incoming file. Pods still run.
    Write,
    /// Renames the present file to the kept file.
    SetAside,
    /// Gives the incoming file the name of the volume.
    Use,
    /// The switch is complete.
    Done,
}

/// Steps that need stopped pods. All volumes finish a step before the next step begins, so that old
/// and new data are never usable at the same time.
pub const WITHOUT_PODS: [Step; 2] = [Step::SetAside, Step::Use];

/// Returns the next step of a switch.
pub fn next_step(state: SwitchState) -> Step {
    match (state.has_present, state.has_incoming) {
        (true, false) if state.has_kept => Step::Done,
        (_, false) => Step::Write,
        (true, true) => Step::SetAside,
        (false, true) => Step::Use,
    }
}
