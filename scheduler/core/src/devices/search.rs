//! Searches the devices of one node for a combination that satisfies all requests and constraints.
//!
//! The search is depth-first with backtracking. [`Search::satisfy`] tries the alternatives of one
//! request. [`Search::choose`] picks its devices one by one, and continues with the next request.
//! The number of combinations is exponential, so the search gives up after a given number of steps.

use api::component::devices::MAX_ALLOCATED_DEVICES;
use api::json::fields::{items, text};
use serde_json::Value;

use super::inventory::{Inventory, Usage};
use super::request::{Alternative, Match, Request};

/// Maximum number of devices that are allocated for one pod. It limits the depth of the recursion.
pub(super) const MAX_DEVICES_PER_POD: usize = 256;

/// Device that is chosen for a request.
#[derive(Clone, Copy)]
pub(super) struct Choice<'a> {
    pub(super) request: &'a Request<'a>,
    pub(super) alternative: &'a Alternative<'a>,
    pub(super) matched: &'a Match,
}

/// Devices that satisfy all requests.
pub(super) struct Solution<'a> {
    pub(super) choices: Vec<Choice<'a>>,
    /// Sum of the positions of the chosen alternatives; 0 if each request has its first.
    pub(super) rank: usize,
}

/// The search has used up its steps.
pub(super) struct LimitExceeded;

/// State of a search.
pub(super) struct Search<'a, 'u> {
    inventory: &'a Inventory,
    requests: &'a [Request<'a>],
    /// Matching devices by request and alternative.
    matches: &'a [Vec<Vec<Match>>],
    usage: &'u mut Usage,
    steps_left: usize,
    solution: Solution<'a>,
}

// === impl Search ===

impl<'a, 'u> Search<'a, 'u> {
    /// Returns the first solution in the order of alternatives and devices. Leaves `usage` as it
    /// was.
    pub(super) fn run(
        inventory: &'a Inventory,
        requests: &'a [Request<'a>],
        matches: &'a [Vec<Vec<Match>>],
        usage: &'u mut Usage,
        steps: usize,
    ) -> Result<Option<Solution<'a>>, LimitExceeded> {
        let solution = Solution {
            choices: Vec::new(),
            rank: 0,
        };
        let mut search = Self {
            inventory,
            requests,
            matches,
            usage,
            steps_left: steps,
            solution,
        };
        let result = if search.has_enough_devices() {
            search.satisfy(0)
        } else {
            Ok(false)
        };

        // Copy the solution before undoing its choices, which restores `usage`.
        let solution = Solution {
            choices: search.solution.choices.clone(),
            rank: search.solution.rank,
        };
        while !search.solution.choices.is_empty() {
            search.pop_choice();
        }

        let is_satisfied = result?;
        Ok(is_satisfied.then_some(solution))
    }

    /// Whether each request could be satisfied if it were the only one. Otherwise, all combinations
    /// for the requests before it would be tried without success.
    fn has_enough_devices(&self) -> bool {
        for (request, request_matches) in self.requests.iter().zip(self.matches) {
            let mut alternatives = request.alternatives.iter().zip(request_matches);
            let is_satisfiable = alternatives.any(|(alternative, matches)| {
                let available = matches
                    .iter()
                    .filter(|matched| self.is_available(alternative, matched.device));
                available.count() >= needed_devices(alternative, matches)
            });
            if !is_satisfiable {
                return false;
            }
        }
        true
    }

    /// Chooses devices for the request at `request_index` and for all later requests. Returns
    /// `false` if that is impossible with the choices so far.
    fn satisfy(&mut self, request_index: usize) -> Result<bool, LimitExceeded> {
        let requests = self.requests;
        let matches = self.matches;
        let Some(request) = requests.get(request_index) else {
            return Ok(true);
        };

        let claim_room = MAX_ALLOCATED_DEVICES - self.choices_for(request.claim).count();
        let pod_room = MAX_DEVICES_PER_POD - self.solution.choices.len();
        let room = claim_room.min(pod_room);

        for (rank, alternative) in request.alternatives.iter().enumerate() {
            let matches = &matches[request_index][rank];
            self.spend(1 + matches.len())?;

            let count = needed_devices(alternative, matches);
            let options: Vec<Choice<'a>> = matches
                .iter()
                .filter(|matched| self.is_available(alternative, matched.device))
                .map(|matched| Choice {
                    request,
                    alternative,
                    matched,
                })
                .collect();
            if count <= room && self.choose(request_index, &options, count)? {
                self.solution.rank += rank;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Chooses `count` of the options. It keeps their order, so that no set of devices is tried
    /// twice.
    fn choose(
        &mut self,
        request_index: usize,
        options: &[Choice<'a>],
        count: usize,
    ) -> Result<bool, LimitExceeded> {
        if count == 0 {
            return self.satisfy(request_index + 1);
        }

        for (index, choice) in options.iter().enumerate() {
            let later_options = &options[index + 1..];
            if later_options.len() < count - 1 {
                break;
            }

            let constraints = items(&choice.request.claim_spec["constraints"]).len();
            // Each constraint compares this device with the earlier choices.
            self.spend(1 + constraints * self.solution.choices.len())?;
            if !self.is_compatible(choice) {
                continue;
            }

            if self.push_choice(*choice) && self.choose(request_index, later_options, count - 1)? {
                return Ok(true);
            }
            self.pop_choice();
        }
        Ok(false)
    }

    fn spend(&mut self, steps: usize) -> Result<(), LimitExceeded> {
        self.steps_left = self.steps_left.checked_sub(steps).ok_or(LimitExceeded)?;
        Ok(())
    }

    /// Returns whether existing allocations leave a device to an alternative. Admin access ignores
    /// them.
    fn is_available(&self, alternative: &Alternative<'_>, device: usize) -> bool {
        if alternative.is_admin() || self.usage.allocations[device] == 0 {
            return true;
        }
        self.inventory.devices[device].is_shareable() && !self.usage.exclusive.contains(&device)
    }

    /// Returns the choices so far for the claim with this index.
    fn choices_for(&self, claim: usize) -> impl Iterator<Item = &Choice<'a>> {
        self.solution
            .choices
            .iter()
            .filter(move |choice| choice.request.claim == claim)
    }

    /// Whether a device satisfies the constraints of its claim, together with the devices chosen
    /// for it so far.
    fn is_compatible(&self, choice: &Choice<'a>) -> bool {
        // Admin access is not part of the usage, so only this check keeps a claim from getting a
        // device twice.
        let device = choice.matched.device;
        let mut earlier_choices = self.choices_for(choice.request.claim);
        if !self.inventory.devices[device].is_shareable()
            && earlier_choices.any(|earlier| earlier.matched.device == device)
        {
            return false;
        }

        items(&choice.request.claim_spec["constraints"])
            .iter()
            .all(|constraint| self.meets_constraint(choice, constraint))
    }

    fn meets_constraint(&self, choice: &Choice<'a>, constraint: &Value) -> bool {
        if !choice
            .request
            .is_in_scope_of(constraint, choice.alternative)
        {
            return true;
        }

        let must_match = constraint["matchAttribute"].is_string();
        let name = if must_match {
            text(&constraint["matchAttribute"])
        } else {
            text(&constraint["distinctAttribute"])
        };
        let Some(value) = self.attribute(choice, name) else {
            return false;
        };

        let mut earlier_values = self
            .choices_for(choice.request.claim)
            .filter(|earlier| {
                earlier
                    .request
                    .is_in_scope_of(constraint, earlier.alternative)
            })
            .map(|earlier| self.attribute(earlier, name));
        if must_match {
            earlier_values.all(|earlier| earlier == Some(value))
        } else {
            earlier_values.all(|earlier| earlier != Some(value))
        }
    }

    fn attribute(&self, choice: &Choice<'a>, name: &str) -> Option<&Value> {
        let device = &self.inventory.devices[choice.matched.device];
        device.qualified_entry(&device.json()["attributes"], name)
    }

    /// Adds a choice, and returns whether counters and capacities suffice for it. The choice is
    /// added either way, until [`Self::pop_choice`].
    fn push_choice(&mut self, choice: Choice<'a>) -> bool {
        self.solution.choices.push(choice);
        if choice.alternative.is_admin() {
            return true;
        }

        let Match {
            device: index,
            consumed,
        } = choice.matched;
        let device = &self.inventory.devices[*index];
        self.usage.add(*index, device, consumed);
        let mut limits = device.counters.iter().chain(consumed);
        limits.all(|(limit, _)| self.usage.amounts[*limit] <= self.inventory.limits[*limit])
    }

    /// Removes the last choice.
    fn pop_choice(&mut self) {
        if let Some(choice) = self.solution.choices.pop()
            && !choice.alternative.is_admin()
        {
            let index = choice.matched.device;
            let device = &self.inventory.devices[index];
            self.usage.remove(index, device, &choice.matched.consumed);
        }
    }
}

/// Returns the number of devices that an alternative needs. The mode `All` needs at least one.
fn needed_devices(alternative: &Alternative<'_>, matches: &[Match]) -> usize {
    alternative.count.unwrap_or(matches.len()).max(1)
}
