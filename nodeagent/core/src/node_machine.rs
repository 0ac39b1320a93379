//! Decides which of several machines with the identity of one node runs its pods.
//!
//! That happens when a disk or a virtual machine is cloned. The Node carries a *claim*, which names
//! one machine as its *holder*. Any other machine adds a *challenge* to the claim:
//!
//! - If the holder still runs, it refuses the challenge. The challenger is then a *duplicate*, and
//!   runs no pods.
//! - If nobody answers within [`ANSWER_TIMEOUT`], as after a reboot or a change of address, the
//!   challenger becomes the holder.
//!
//! All times come from a monotonic clock.

use std::time::Duration;

use api_typed::node_machine::{Challenge, Claim, Machine};

/// Time for the holder to refuse a challenge.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a duplicate shows that it still runs, and the time without that after which
/// the holder forgets it.
const RENEW_INTERVAL: Duration = Duration::from_secs(20);
const FORGET_TIMEOUT: Duration = Duration::from_secs(60);

/// What a machine may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It starts no pods before its challenge is decided.
    Waiting,
    /// It runs the pods.
    Running,
    /// It runs no pods. That lasts until its agent restarts, so that it does not take over during a
    /// reboot of the holder.
    Duplicate,
}

/// State of one machine.
#[derive(Debug)]
pub struct Contender {
    machine: Machine,
    /// What this machine may do.
    pub role: Role,
    /// Round of the last challenge of this process.
    round: Option<u64>,
    /// Last claim, and the time since which it is unchanged.
    last_claim: Option<Claim>,
    claim_changed_at: Duration,
}

impl Contender {
    /// Returns the state of an agent that has just started.
    pub fn new(machine: Machine) -> Contender {
        Contender {
            machine,
            role: Role::Waiting,
            round: None,
            last_claim: None,
            claim_changed_at: Duration::ZERO,
        }
    }

    /// Processes the current claim and the readiness of the Node. Returns a new claim, which the
    /// caller must write only if the Node has not changed meanwhile.
    pub fn observe(
        &mut self,
        claim: Option<&Claim>,
        is_ready: bool,
        now: Duration,
    ) -> Option<Claim> {
        if self.last_claim.as_ref() != claim {
            self.last_claim = claim.cloned();
            self.claim_changed_at = now;
        }
        let claim_age = now.saturating_sub(self.claim_changed_at);

        match claim {
            Some(claim) if self.role == Role::Duplicate => self.renew(claim, claim_age),
            Some(claim) if claim.holder == self.machine => self.answer(claim, claim_age),
            Some(claim) => self.challenge(claim, is_ready, claim_age),
            None if self.role == Role::Duplicate => None,
            None => {
                self.role = Role::Running;
                Some(self.own_claim(None))
            }
        }
    }

    /// Acts as the holder: refuses a new challenge, and removes the challenge of a duplicate that
    /// is gone.
    fn answer(&mut self, claim: &Claim, claim_age: Duration) -> Option<Claim> {
        self.role = Role::Running;
        self.round = None;

        let challenge = claim.challenge.as_ref()?;
        if !challenge.is_refused {
            let refused = Challenge {
                is_refused: true,
                ..challenge.clone()
            };
            return Some(self.own_claim(Some(refused)));
        }
        if claim_age >= FORGET_TIMEOUT {
            return Some(self.own_claim(None));
        }
        None
    }

    /// Acts as a machine that is not the holder: writes a challenge, and waits for its outcome.
    fn challenge(&mut self, claim: &Claim, is_ready: bool, claim_age: Duration) -> Option<Claim> {
        let own_challenge = claim
            .challenge
            .as_ref()
            .filter(|challenge| challenge.machine == self.machine);
        if let Some(challenge) = own_challenge
            && Some(challenge.round) == self.round
        {
            if challenge.is_refused {
                self.role = Role::Duplicate;
                return None;
            }
            if claim_age < ANSWER_TIMEOUT {
                return None;
            }
            return Some(self.own_claim(None));
        }

        // Pods need not wait if there is no sign of another machine. A copy behind another NAT can
        // have the same address, so the challenge is still needed.
        let is_same_host =
            claim.holder.id == self.machine.id || claim.holder.address == self.machine.address;
        let has_duplicate = claim
            .challenge
            .as_ref()
            .is_some_and(|challenge| challenge.is_refused);
        if !has_duplicate && (is_same_host || !is_ready) {
            self.role = Role::Running;
        }

        // Two machines must not keep replacing each other's challenge.
        let is_pending = claim
            .challenge
            .as_ref()
            .is_some_and(|challenge| !challenge.is_refused);
        if own_challenge.is_none() && is_pending && claim_age < 2 * ANSWER_TIMEOUT {
            return None;
        }

        let next = self.with_challenge(claim, false);
        self.round = next.challenge.as_ref().map(|challenge| challenge.round);
        Some(next)
    }

    /// Acts as a duplicate: shows from time to time that it still runs.
    fn renew(&self, claim: &Claim, claim_age: Duration) -> Option<Claim> {
        if claim_age < RENEW_INTERVAL && claim.challenge.is_some() {
            return None;
        }
        Some(self.with_challenge(claim, true))
    }

    fn own_claim(&self, challenge: Option<Challenge>) -> Claim {
        Claim {
            holder: self.machine.clone(),
            challenge,
        }
    }

    /// Returns `claim` with a challenge by this machine. Each challenge has a new round number, so
    /// that an earlier refusal is not mistaken for its answer.
    fn with_challenge(&self, claim: &Claim, is_refused: bool) -> Claim {
        let round = claim
            .challenge
            .as_ref()
            .map_or(0, |challenge| challenge.round.wrapping_add(1));
        let challenge = Challenge {
            machine: self.machine.clone(),
            round,
            is_refused,
        };
        Claim {
            holder: claim.holder.clone(),
            challenge: Some(challenge),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn start(id: &str, address: &str) -> Contender {
        Contender::new(Machine {
            id: id.into(),
            address: address.into(),
        })
    }

    /// Lets the machines act once per second, and returns their roles.
    fn run(
        claim: &mut Option<Claim>,
        machines: &mut [&mut Contender],
        seconds: Range<u64>,
    ) -> Vec<Role> {
        for second in seconds {
            for machine in machines.iter_mut() {
                if let Some(next) =
                    machine.observe(claim.as_ref(), true, Duration::from_secs(second))
                {
                    *claim = Some(next);
                }
            }
        }
        machines.iter().map(|machine| machine.role).collect()
    }

    #[test]
    fn restart_new_address_and_reboot_make_no_duplicate() {
        let mut claim = None;
        for (id, address, first) in [
            ("1", "a", Role::Running),
            ("1", "a", Role::Running),
            ("1", "b", Role::Running),
            ("2", "b", Role::Running),
            ("3", "c", Role::Waiting),
        ] {
            let mut machine = start(id, address);
            assert_eq!(run(&mut claim, &mut [&mut machine], 0..1), [first]);
            assert_eq!(run(&mut claim, &mut [&mut machine], 1..8), [Role::Running]);
            assert_eq!(claim, Some(machine.own_claim(None)));
        }
    }

    #[test]
    fn copy_with_the_same_address_is_refused_and_waits_after_its_reboot() {
        let mut claim = None;
        let mut original = start("1", "a");
        let roles = run(&mut claim, &mut [&mut original, &mut start("2", "a")], 0..2);
        assert_eq!(roles, [Role::Running, Role::Duplicate]);
        assert_eq!(
            run(&mut claim, &mut [&mut start("3", "a")], 2..3),
            [Role::Waiting]
        );
    }

    #[test]
    fn copy_is_refused_and_reported_while_it_runs() {
        let mut claim = None;
        let mut original = start("1", "a");
        let mut copy = start("2", "b");
        let roles = [Role::Running, Role::Duplicate];
        assert_eq!(
            run(&mut claim, &mut [&mut original, &mut copy], 0..100),
            roles
        );

        // It does not take over while the original reboots.
        assert_eq!(
            run(&mut claim, &mut [&mut copy], 100..200),
            [Role::Duplicate]
        );
        let mut original = start("3", "a");
        assert_eq!(
            run(&mut claim, &mut [&mut original, &mut copy], 200..300),
            roles
        );
        assert!(
            claim
                .as_ref()
                .unwrap()
                .challenge
                .as_ref()
                .unwrap()
                .is_refused
        );

        run(&mut claim, &mut [&mut original], 300..400);
        assert_eq!(claim, Some(original.own_claim(None)));
    }
}
