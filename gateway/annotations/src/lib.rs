//! Annotations of Ingress controllers: which are obeyed, harmless or reported, and what they mean.
//!
//! [`reading::read`] turns the annotations of an Ingress into [`settings::Settings`] and findings.
//! The API server returns the findings as warnings; the Ingress controller records them as events,
//! and translates the settings (docs/adr/039-ingress-annotations.md).

pub mod class;
mod families;
pub mod reading;
pub mod settings;
mod table;
pub mod value;
