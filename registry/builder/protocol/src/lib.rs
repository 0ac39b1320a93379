//! Messages between the client of a build and the node that runs it.
//!
//! The client sends [`Request::Start`], and then answers each [`Event::Need`] with [`Request::Data`]. The node ends with
//! [`Event::Built`] or [`Event::Failed`]. The API server relays the frames, and replaces `Built` with [`Event::Done`]
//! once the image is stored. Closing the connection, or its sending half, cancels the build.

mod frame;
mod listing;
mod messages;

use std::time::Duration;

pub use frame::{Frame, FrameError, FrameReader, MAX_FRAME_BYTES, write_events, write_frame};
pub use listing::{
    Entry, EntryKind, Listing, ListingError, MAX_CONTEXT_BYTES, MAX_CONTEXT_DEPTH,
    MAX_CONTEXT_ENTRIES, MAX_LISTING_BYTES, MAX_LISTING_LEVELS, encode_directory,
};
pub use messages::{Chunk, Event, Failure, PodOptions, Request, Secret, Start, StepId};

/// Value of the `Upgrade` header.
pub const UPGRADE_PROTOCOL: &str = "orlop-build.v1";
/// Maximum number of bytes in a [`Request::Data`].
pub const MAX_CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of digests in an [`Event::Need`].
pub const MAX_NEEDED_DIGESTS: usize = 4096;
/// Maximum size of a secret, as in BuildKit.
pub const MAX_SECRET_BYTES: usize = 500 << 10;
/// Longest time for which a running build sends no event.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
