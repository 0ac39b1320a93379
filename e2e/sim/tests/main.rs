//! Tests that run the simulator.

mod replay;
mod sweep;
