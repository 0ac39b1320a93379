//! Parses image names, with the error that the kubelet reports as `InvalidImageName`.

use oci::{NameError, QualifiedName};

use crate::ImageError;

/// Parses an image name. The default registry is Docker Hub, the default tag is `latest`.
pub fn parse(text: &str) -> Result<QualifiedName, ImageError> {
    let invalid = |error: NameError| ImageError::InvalidName {
        reference: text.to_owned(),
        detail: error.to_string(),
    };
    text.parse().map_err(invalid)
}
