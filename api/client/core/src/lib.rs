//! Client logic without I/O: reflector, work queue, backoff, leader election, event correlation and planned writes.
//!
//! The types are state machines. Callers pass in events and the current time, and poll for the next action.

pub mod backoff;
pub mod clock;
pub mod compact_meta;
pub mod disk_cache;
pub mod error;
pub mod event_correlator;
pub mod leader_election;
pub mod list_watch_codec;
pub mod object;
pub mod packed_object;
pub mod packed_pod;
pub mod reflector;
pub mod transform;
pub mod uid;
pub mod work_queue;
pub mod writes;
