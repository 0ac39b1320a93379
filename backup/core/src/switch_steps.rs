//! Decides the order of the steps by which a volume gets another file, and keeps its previous one.
//!
//! The name of the kept file is chosen before the first step, and a node never renames a file to a name that exists. So each
//! step follows from the files, and no repetition takes the restored data for the previous one.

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
    /// Makes the present file the kept one.
    SetAside,
    /// Gives the incoming file the name of the volume.
    Use,
    /// None is left.
    Done,
}

/// Steps that need stopped pods. All volumes finish one before the next begins, so that old and new data are never
/// usable at the same time.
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
