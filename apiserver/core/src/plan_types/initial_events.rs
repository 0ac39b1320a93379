//! Events with which a watch starts. They are encoded while they are sent, so that a watch of a
//! large collection does not copy all of its objects.

use std::collections::VecDeque;

use bytes::Bytes;
use store_core::StoredValue;

use crate::response::encoder::ResponseEncoder;

/// Existing objects, to be sent as `ADDED` events, and the bookmark after them.
#[derive(Debug, Default)]
pub struct InitialEvents {
    objects: VecDeque<StoredValue>,
    /// Whether earlier objects have been split off.
    is_continued: bool,
    /// Encoded bookmark.
    bookmark: Option<Bytes>,
}

impl InitialEvents {
    pub(crate) fn new(objects: Vec<StoredValue>, bookmark: Option<Bytes>) -> InitialEvents {
        InitialEvents {
            objects: objects.into(),
            is_continued: false,
            bookmark,
        }
    }

    /// Whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.bookmark.is_none()
    }

    /// Returns the size of the objects in bytes.
    pub fn bytes(&self) -> usize {
        self.objects.iter().map(StoredValue::len).sum()
    }

    /// Removes and returns the first events, until their objects reach `max_bytes`. The bookmark is
    /// returned with the last object.
    pub fn split_first(&mut self, max_bytes: usize) -> InitialEvents {
        let mut bytes = 0;
        let mut count = 0;
        while bytes < max_bytes
            && let Some(object) = self.objects.get(count)
        {
            bytes += object.len();
            count += 1;
        }

        if count == self.objects.len() {
            return std::mem::take(self);
        }
        let is_continued = std::mem::replace(&mut self.is_continued, true);
        InitialEvents {
            objects: self.objects.drain(..count).collect(),
            is_continued,
            bookmark: None,
        }
    }

    /// Encodes each event as one line of the watch.
    pub fn encode(&self, output: &ResponseEncoder) -> Vec<Bytes> {
        let objects = self.objects.iter().enumerate();
        let lines = objects.map(|(index, object)| {
            output.initial_event(&object.bytes(), index == 0 && !self.is_continued)
        });
        lines.chain(self.bookmark.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use api::registry::ResourceRegistry;

    use super::*;
    use crate::response::negotiation::{NegotiatedOutput, OutputForm};
    use crate::served_resource::ServedResource;

    #[test]
    fn parts_give_the_same_lines_as_the_whole() {
        let pods = ResourceRegistry::builtin()
            .resource("", "v1", "pods")
            .expect("pods");
        let table = NegotiatedOutput {
            form: OutputForm::Table,
            ..NegotiatedOutput::default()
        };
        let output = ResponseEncoder::new(
            ServedResource::Builtin(pods),
            table,
            None,
            jiff::Timestamp::UNIX_EPOCH,
        );
        let objects = (0..5).map(|number| format!(r#"{{"metadata":{{"name":"p{number}"}}}}"#));
        let objects = objects.map(|json| Bytes::from(json).into());
        let mut events = InitialEvents::new(objects.collect(), Some("bookmark".into()));
        let whole = events.encode(&output);
        let mut parts = Vec::new();
        while !events.is_empty() {
            parts.push(events.split_first(30).encode(&output));
        }
        assert_eq!(parts.iter().map(Vec::len).collect::<Vec<_>>(), [2, 2, 2]);
        assert_eq!(parts.concat(), whole);
    }
}
