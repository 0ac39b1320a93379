//! `orlop ui`: the web page (docs/guides/web-page.md, docs/adr/047-web-page.md).
//!
//! The page is a client of the API, like the commands. `server` serves the files in `assets/`, and `login` turns a link
//! or OpenID Connect into a `Session` with the credentials of one user. A tab then opens one WebSocket (`connection`),
//! and on it the `streams` that it shows. The browser never names a path of the API, and never gets a credential.

// These macros do not escape control characters. Use `print_line` and `report!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod actions;
mod assets;
mod command;
mod connection;
mod listener;
mod login;
mod model;
mod secrets;
mod server;
mod session;
mod stream;
mod streams;

pub use command::{UiArgs, run};
