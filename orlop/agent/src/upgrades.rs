//! Connection of an agent to rolling upgrades.

use std::path::Path;

use client::Client;
use upgrade::{Follower, Role};

use crate::agent_config::AgentConfig;
use crate::stop::StopRequests;

/// Adds a reason to stop: the restart for an upgrade. Call it when all components have started, because the trial of a
/// new binary counts from then on. `path` is the file of the agent's configuration.
pub(crate) fn follow(
    requests: StopRequests,
    path: &Path,
    file: &AgentConfig,
    client: Client,
) -> StopRequests {
    // DATA_DIR/nodes/NAME/agent.json
    let Some(data_dir) = path.ancestors().nth(3).map(Path::to_owned) else {
        return requests;
    };
    let role = if file.addresses.own_server.is_some() {
        Role::ServerAgent
    } else {
        Role::Agent
    };
    let file = file.clone();
    let connect = Box::new(move |address: &str| file.connect_to(address));
    let follower = Follower {
        data_dir,
        role,
        server: None,
        has_agent: false,
        client,
        connect,
    };
    requests.or_restart(follower.run())
}
