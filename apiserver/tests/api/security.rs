//! Attacks on the API server over real sockets, with one module per class of attack.

mod authorization;
mod bombs;
mod exhaustion;
mod expensive_requests;
mod floods;
mod paths;
mod raw_sockets;
mod revocation;
mod smuggling;
mod tokens;
mod upgrades;
mod watch_authz;
