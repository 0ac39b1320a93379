//! Formats the fields of new spans for a log without colors.
//!
//! Each request has a span. `tracing_subscriber` would apply empty styles to its fields, and grow their text in four steps.

use std::error::Error;
use std::fmt::{Debug, Write as _};

use tracing::Subscriber;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing_subscriber::fmt::FormattedFields;
use tracing_subscriber::fmt::format::DefaultFields;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

/// Enough for the method and the path of most requests.
const INITIAL_CAPACITY: usize = 128;

/// Layer that must precede the one that writes lines, which then finds the fields formatted.
pub(super) struct SpanFields {
    /// Whether the log is text without colors. Otherwise this layer does nothing.
    pub(super) is_plain_text: bool,
}

/// Text of the fields; `None` if one of them has a special format, which is left to `tracing_subscriber`.
struct FieldText(Option<String>);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for SpanFields {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        if !self.is_plain_text {
            return;
        }
        let mut text = FieldText(Some(String::with_capacity(INITIAL_CAPACITY)));
        attributes.record(&mut text);
        if let (Some(text), Some(span)) = (text.0, context.span(id)) {
            span.extensions_mut()
                .replace(FormattedFields::<DefaultFields>::new(text));
        }
    }
}

impl Visit for FieldText {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let Some(text) = &mut self.0 else { return };
        let name = field.name();
        if !text.is_empty() {
            text.push(' ');
        }
        text.push_str(name);
        text.push('=');
        let is_special = name == "message" || name.starts_with("r#") || name.starts_with("log.");
        if is_special || write!(text, "{value:?}").is_err() {
            self.0 = None;
        }
    }

    fn record_error(&mut self, _: &Field, _: &(dyn Error + 'static)) {
        self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _};
    use std::sync::Arc;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    fn log(is_plain_text: bool) -> String {
        let file = Arc::new(tempfile::tempfile().expect("file"));
        let lines = tracing_subscriber::fmt::layer()
            .with_ansi(false)
            .without_time()
            .with_writer(file.clone());
        let subscriber = tracing_subscriber::registry()
            .with(SpanFields { is_plain_text })
            .with(lines);
        tracing::subscriber::with_default(subscriber, || {
            let error = std::io::Error::other("\x1b[0m");
            let request = tracing::error_span!("request", path = %"/a", name = "b", late = tracing::field::Empty);
            request.record("late", 1);
            let _request = request.entered();
            let _empty = tracing::error_span!("empty").entered();
            let _message =
                tracing::error_span!("message", count = 1, message = "\x1b[0m").entered();
            let _error = tracing::error_span!("error", error = &error as &dyn Error).entered();
            tracing::error!("failed");
        });
        let mut file = &*file;
        let mut text = String::new();
        file.rewind()
            .and_then(|()| file.read_to_string(&mut text))
            .expect("readable");
        text
    }

    #[test]
    fn lines_are_the_same_as_without_the_layer() {
        assert!(
            log(true).contains(r#"request{path=/a name="b" late=1}:empty:"#),
            "{}",
            log(true)
        );
        assert_eq!(log(true), log(false));
    }
}
