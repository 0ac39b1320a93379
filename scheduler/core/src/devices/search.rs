//! Search for the devices of one node that satisfy all requests and constraints: depth-first, with a limit of steps.

use api::component::devices::MAX_ALLOCATED_DEVICES;
use api::json::fields::{items, text};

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
    /// Returns the first solution in the order of alternatives and devices. Leaves `usage` as it was.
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
        let solution = Solution {
            choices: search.solution.choices.clone(),
            rank: search.solution.rank,
        };
        while !search.solution.choices.is_empty() {
            search.undo();
        }
        Ok(result?.then_some(solution))
    }

    /// Whether each request could be satisfied if it were the only one. Otherwise, all combinations for the requests
    /// before it would be tried without success.
    fn has_enough_devices(&self) -> bool {
        self.requests
            .iter()
            .zip(self.matches)
            .all(|(request, matches)| {
                request
                    .alternatives
                    .iter()
                    .zip(matches)
                    .any(|(alternative, matches)| {
                        let free = matches
                            .iter()
                            .filter(|it| alternative.is_admin() || self.is_free(it.device));
                        free.count() >= needed(alternative, matches)
                    })
            })
    }

    /// Chooses devices for the request at `position` and for all later ones.
    fn satisfy(&mut self, position: usize) -> Result<bool, LimitExceeded> {
        let requests = self.requests;
        let matches = self.matches;
        let Some(request) = requests.get(position) else {
            return Ok(true);
        };
        let of_claim = self
            .solution
            .choices
            .iter()
            .filter(|it| it.request.claim == request.claim)
            .count();
        let room = (MAX_ALLOCATED_DEVICES - of_claim)
            .min(MAX_DEVICES_PER_POD - self.solution.choices.len());
        for (rank, (alternative, matches)) in request
            .alternatives
            .iter()
            .zip(&matches[position])
            .enumerate()
        {
            self.spend(1 + matches.len())?;
            let count = needed(alternative, matches);
            let free = matches
                .iter()
                .filter(|it| alternative.is_admin() || self.is_free(it.device));
            let free: Vec<Choice<'a>> = free
                .map(|matched| Choice {
                    request,
                    alternative,
                    matched,
                })
                .collect();
            if count <= room && self.choose(position, &free, count)? {
                self.solution.rank += rank;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Chooses `count` of the options. It keeps their order, so that no set of devices is tried twice.
    fn choose(
        &mut self,
        position: usize,
        options: &[Choice<'a>],
        count: usize,
    ) -> Result<bool, LimitExceeded> {
        if count == 0 {
            return self.satisfy(position + 1);
        }
        for (at, choice) in options
            .iter()
            .enumerate()
            .take((options.len() + 1).saturating_sub(count))
        {
            let constraints = items(&choice.request.claim_spec["constraints"]).len();
            self.spend(1 + constraints * self.solution.choices.len())?;
            if !self.is_compatible(choice) {
                continue;
            }
            if self.take(*choice) && self.choose(position, &options[at + 1..], count - 1)? {
                return Ok(true);
            }
            self.undo();
        }
        Ok(false)
    }

    fn spend(&mut self, steps: usize) -> Result<(), LimitExceeded> {
        self.steps_left = self.steps_left.checked_sub(steps).ok_or(LimitExceeded)?;
        Ok(())
    }

    fn is_free(&self, device: usize) -> bool {
        self.usage.allocations[device] == 0
            || (self.inventory.devices[device].is_shareable()
                && !self.usage.exclusive.contains(&device))
    }

    /// Whether a device satisfies the constraints of its claim, together with the devices chosen for it so far.
    fn is_compatible(&self, choice: &Choice<'a>) -> bool {
        let devices = &self.inventory.devices;
        let earlier = || {
            self.solution
                .choices
                .iter()
                .filter(|it| it.request.claim == choice.request.claim)
        };
        let index = choice.matched.device;
        // Admin access is not part of the usage.
        if !devices[index].is_shareable() && earlier().any(|it| it.matched.device == index) {
            return false;
        }
        items(&choice.request.claim_spec["constraints"])
            .iter()
            .all(|constraint| {
                if !choice.request.is_named_by(constraint, choice.alternative) {
                    return true;
                }
                let must_match = constraint["matchAttribute"].is_string();
                let name = text(
                    &constraint[if must_match {
                        "matchAttribute"
                    } else {
                        "distinctAttribute"
                    }],
                );
                let value_of = |index: usize| {
                    devices[index].member(&devices[index].json()["attributes"], name)
                };
                let own = value_of(index);
                let mut constrained =
                    earlier().filter(|it| it.request.is_named_by(constraint, it.alternative));
                own.is_some()
                    && constrained.all(|it| (value_of(it.matched.device) == own) == must_match)
            })
    }

    /// Adds a choice, and returns whether counters and capacities suffice for it.
    fn take(&mut self, choice: Choice<'a>) -> bool {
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

    fn undo(&mut self) {
        if let Some(choice) = self
            .solution
            .choices
            .pop()
            .filter(|it| !it.alternative.is_admin())
        {
            let Match {
                device: index,
                consumed,
            } = choice.matched;
            self.usage
                .remove(*index, &self.inventory.devices[*index], consumed);
        }
    }
}

/// Returns the number of devices that an alternative needs. The mode `All` needs at least one.
fn needed(alternative: &Alternative<'_>, matches: &[Match]) -> usize {
    alternative.count.unwrap_or(matches.len()).max(1)
}
