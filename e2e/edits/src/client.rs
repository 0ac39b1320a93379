//! Client that writes a row and an upload with each request, and checks the promises Data and Uptime.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::app::Location;
use command_plan::Plan;

use crate::programs::{Directory, Program, Programs};
use crate::project::Role;
use crate::violation::{Promise, Violation};

/// Client of the published port.
#[derive(Default)]
pub struct Client {
    /// Role of the service at which the last request has failed.
    pub outage: Option<Role>,
    /// Whether a request has succeeded since the current command began, or just before it.
    pub was_served: bool,
    /// Directories that have acknowledged writes, by the role of the service that has written them.
    written: BTreeMap<Role, BTreeSet<Directory>>,
}

impl Client {
    /// Begins a command. An outage that exists already is not its effect.
    pub fn begin_command(&mut self) {
        self.was_served &= self.outage.is_none();
    }

    /// Sends a request to each endpoint. `plans` are those of the commands whose rollout has not ended, and `failure`
    /// is what the last revision says about its rollback.
    pub fn request(
        &mut self,
        programs: &Programs,
        plans: &[Plan],
        failure: &str,
    ) -> Vec<Violation> {
        let served = match serving_programs(programs) {
            Ok(served) => served,
            Err((role, service)) => {
                self.outage = Some(role);
                // The next answer can come after the rollout of these plans.
                self.written
                    .values_mut()
                    .for_each(|all| all.retain(|it| !is_announced(it, plans, failure)));

                let mut interruptions = plans.iter().flat_map(|plan| &plan.interruptions);
                let is_announced = interruptions.any(|it| service == Some(it.object.name.as_str()));
                let text = format!("{role} is down, and the plan has no interruption for it");
                return Vec::from_iter(
                    (self.was_served && !is_announced).then(|| Promise::Uptime.violated(text)),
                );
            }
        };
        self.outage = None;
        self.was_served = true;

        let mut violations = Vec::new();
        for role in [Role::Web, Role::Database] {
            let programs = served.iter().filter(|program| program.role == role);
            let in_use: BTreeSet<_> = programs
                .filter_map(|program| program.directory.clone())
                .collect();
            let before = self
                .written
                .insert(role, in_use.clone())
                .into_iter()
                .flatten();
            let lost = before.filter(|directory| {
                !in_use.contains(directory) && !is_announced(directory, plans, failure)
            });
            violations.extend(lost.map(|directory| loss(role, &directory)));
        }
        violations
    }
}

/// Returns the programs that serve requests. If one can fail, returns the role and name of the service that is down.
fn serving_programs<'a>(
    programs: &'a Programs,
) -> Result<Vec<&'a Program>, (Role, Option<&'a str>)> {
    let behind = |role, host: Option<&'a str>| {
        let host = host.ok_or((role, None))?;
        let endpoints: Vec<_> = programs.endpoints(host).collect();
        if endpoints.is_empty() || !endpoints.iter().all(|(pod, _)| programs.answers(pod)) {
            return Err((role, programs.selected(host).or(Some(host))));
        }
        Ok(Vec::from_iter(
            endpoints.into_iter().map(|(_, process)| &process.program),
        ))
    };

    let mut served = behind(Role::Web, programs.published())?;
    for host in Vec::from_iter(served.iter().filter_map(|web| web.database())) {
        served.extend(behind(Role::Database, Some(host))?);
    }
    Ok(served)
}

fn is_announced(directory: &Directory, plans: &[Plan], failure: &str) -> bool {
    let location = match directory {
        Directory::Claim(claim) => Location::Claim(claim.clone()),
        Directory::Host(_, path) => Location::Host(path.clone()),
        Directory::Pod(_) => return false,
    };
    let mut reasons = plans
        .iter()
        .flat_map(|plan| &plan.data_loss)
        .map(|impact| impact.reason.as_str());
    let is_left = |text: &str, end: &str| text.contains(&format!("{location} {end}"));
    reasons.any(|reason| is_left(reason, "is kept") || is_left(reason, "at "))
        || is_left(failure, "is no longer used")
}

fn loss(role: Role, directory: &Directory) -> Violation {
    let place = match directory {
        Directory::Claim(_) => "a claim",
        Directory::Host(..) => "a host path",
        Directory::Pod(_) => "an anonymous volume",
    };
    Promise::Data.violated(format!(
        "writes to {place} are lost, and the plan does not say so ({role})"
    ))
}
