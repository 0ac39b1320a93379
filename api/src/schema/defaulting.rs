//! Sets declared defaults, and the zero values that Go writes for fields that are not set.

use serde_json::{Map, Value};

use super::{DefaultsTooLarge, FieldType, Schemas, TypeId};

impl Schemas {
    /// Sets the declared defaults and zero values of absent fields. So an object is stored in the same form,
    /// whether or not the client sends zero values.
    ///
    /// # Errors
    /// If the defaults of a custom resource are too large.
    pub fn default(&self, id: TypeId, value: &mut Value) -> Result<(), DefaultsTooLarge> {
        if let Some(schema) = self.structural_schema(id) {
            return schema.set_defaults(value);
        }
        if let Value::Object(map) = value {
            self.default_object(id, map);
        }
        Ok(())
    }

    /// Same as [`Schemas::default`], for a built-in type.
    pub fn default_object(&self, id: TypeId, map: &mut Map<String, Value>) {
        let object_type = self.get(id);
        if !object_type.defaults_below {
            return;
        }
        for field in &object_type.fields {
            let default = field
                .default
                .as_ref()
                .filter(|default| !field.omits(default));
            if let Some(value) = default.or(field.zero.as_ref())
                && map
                    .get(&*field.name)
                    .is_none_or(|found| default.is_some() && Some(found) == field.zero.as_ref())
            {
                map.insert(field.name.clone().into_owned(), value.clone());
            }
            if field
                .kind
                .object()
                .is_some_and(|inner| self.get(inner).defaults_below)
                && let Some(value) = map.get_mut(&*field.name)
            {
                self.default_kind(&field.kind, value);
            }
        }
    }

    /// Sets Go's zero time where a required time or a time in a map is missing or null. For readers whose types need one.
    pub fn set_required_times(&self, kind: &FieldType, value: &mut Value) {
        match (kind, value) {
            (FieldType::Time | FieldType::MicroTime, value @ Value::Null) => {
                *value = "0001-01-01T00:00:00Z".into()
            }
            (FieldType::Object(id), Value::Object(map)) => {
                for field in &self.get(*id).fields {
                    if field.required && field.zero == Some(Value::Null) {
                        self.set_required_times(
                            &field.kind,
                            map.entry(&*field.name).or_insert(Value::Null),
                        );
                    } else if let Some(value) =
                        map.get_mut(&*field.name).filter(|value| !value.is_null())
                    {
                        self.set_required_times(&field.kind, value);
                    }
                }
            }
            (FieldType::List(inner), Value::Array(items)) => items
                .iter_mut()
                .for_each(|item| self.set_required_times(inner, item)),
            (FieldType::Map(inner), Value::Object(map)) => map
                .values_mut()
                .for_each(|value| self.set_required_times(inner, value)),
            _ => {}
        }
    }

    fn default_kind(&self, kind: &FieldType, value: &mut Value) {
        match (kind, value) {
            (FieldType::Object(id), Value::Object(map)) => self.default_object(*id, map),
            (FieldType::List(inner) | FieldType::Wrapped(inner), Value::Array(items)) => {
                items
                    .iter_mut()
                    .for_each(|item| self.default_kind(inner, item));
            }
            (FieldType::Map(inner), Value::Object(map)) => {
                map.values_mut()
                    .for_each(|value| self.default_kind(inner, value));
            }
            _ => {}
        }
    }
}
