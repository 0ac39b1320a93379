//! `orlop volume import` and `orlop volume export`.

pub mod export;
pub mod import;
