//! Labels of a series. `prometheus-client` writes label values as they are, so they are escaped here.

use std::fmt;

use prometheus_client::encoding::{EncodeLabelSet, LabelSetEncoder};

/// Names and values of the labels of one series, in the order of the output.
///
/// Each set of values is a series that stays in memory and in the monitoring system, so a client must not be able to
/// choose them freely.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Labels(Vec<(&'static str, String)>);

impl Labels {
    /// Returns these labels. Values can be any text.
    pub fn new<const N: usize>(labels: [(&'static str, &str); N]) -> Labels {
        Labels(
            labels
                .into_iter()
                .map(|(name, value)| (name, escape(value)))
                .collect(),
        )
    }

    /// Returns these labels and one more.
    #[must_use]
    pub fn with(&self, name: &'static str, value: &str) -> Labels {
        Labels(
            self.0
                .iter()
                .cloned()
                .chain([(name, escape(value))])
                .collect(),
        )
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl EncodeLabelSet for Labels {
    fn encode(&self, encoder: &mut LabelSetEncoder) -> fmt::Result {
        self.0.encode(encoder)
    }
}

/// Escapes a label value. The format has only these three escape sequences.
fn escape(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}
