//! Connection of a server to rolling upgrades.

use admin_client::SERVER_NAME;
use apiserver::User;
use client::Client;
use config::data_dir::DataDir;
use upgrade::{Follower, Role};

use crate::control_plane::ControlPlane;

/// User with which a server reports its version, and fetches binaries from other servers.
const USER: &str = "system:orlop:upgrade";
/// Group of that user.
const GROUP: &str = "system:masters";

/// Runs until the server must restart for an upgrade.
pub(crate) async fn follow(plane: &ControlPlane, layout: &DataDir, name: &str, has_agent: bool) {
    let ca = plane.ca().clone();
    let connect = move |address: &str| {
        let urls = [format!("https://{address}")];
        let identity = ca.issue_in_memory(USER, GROUP)?;
        Ok(Client::from_identity(
            &urls,
            SERVER_NAME,
            &ca.ca_pem(),
            &identity.cert_pem,
            &identity.key_pem,
        )?)
    };
    let follower = Follower {
        data_dir: layout.root().to_owned(),
        role: Role::Server,
        server: Some(name.to_owned()),
        has_agent,
        client: plane.client(User::authenticated(USER, &[GROUP.to_owned()])),
        connect: Box::new(connect),
    };
    follower.run().await;
}
