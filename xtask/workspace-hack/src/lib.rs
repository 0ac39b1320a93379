//! Enables all features of libraries that the workspace uses.
//!
//! Cargo selects features only for the packages on its command line, so `cargo test -p CRATE` would compile many
//! libraries again with fewer features. This crate is a dev-dependency of all others, and prevents that. It is not part
//! of the binary. See `docs/adr/065-build-times.md`.
