//! Configuration of the gateway, and its decisions about connections and requests.

pub mod model;
