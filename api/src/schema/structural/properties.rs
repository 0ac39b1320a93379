//! Properties of an object schema. They are stored in one sorted slice, which needs little memory: there are many
//! CRDs, and most objects have few properties.

use super::StructuralSchema;

/// Properties of an object schema, sorted by name.
#[derive(Debug, Default)]
pub(crate) struct Properties(Box<[(Box<str>, StructuralSchema)]>);

// === impl Properties ===

impl Properties {
    /// Returns the schema of a property.
    pub fn get(&self, name: &str) -> Option<&StructuralSchema> {
        let at = self
            .0
            .binary_search_by(|(known, _)| (**known).cmp(name))
            .ok()?;
        Some(&self.0[at].1)
    }

    /// Whether the property exists.
    pub fn contains(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Whether there are no properties.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns all properties, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &StructuralSchema)> {
        self.0.iter().map(|(name, node)| (&**name, node))
    }
}

impl FromIterator<(Box<str>, StructuralSchema)> for Properties {
    fn from_iter<I: IntoIterator<Item = (Box<str>, StructuralSchema)>>(properties: I) -> Self {
        let mut properties: Vec<(Box<str>, StructuralSchema)> = properties.into_iter().collect();
        properties.sort_by(|(a, _), (b, _)| a.cmp(b));
        Self(properties.into())
    }
}
