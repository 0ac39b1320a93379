//! Reads what only the Go structs say: protobuf numbers, Go types, and which zero values JSON omits.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Fields of structs by full type name, such as `io.k8s.api.core.v1.Pod`.
#[derive(Default)]
pub struct GoStructs(BTreeMap<String, Vec<GoField>>);

/// Field of a Go struct.
#[derive(Clone)]
pub struct GoField {
    /// Name in JSON. Empty for a struct that JSON inlines.
    name: String,
    /// Type, as written in the source.
    pub go_type: String,
    /// Options of the JSON tag, such as `omitempty`.
    pub options: Vec<String>,
    /// Protobuf numbers from the outer message to the field. More than one if the field is in an inlined struct.
    pub numbers: Vec<String>,
}

// === impl GoStructs ===

impl GoStructs {
    /// Reads the packages of a module that contain one of the types.
    pub fn read_module<'a>(
        &mut self,
        module: &str,
        directory: &Path,
        types: impl Iterator<Item = &'a String>,
    ) -> anyhow::Result<()> {
        let packages: BTreeSet<&str> = types
            .filter_map(|name| Some(name.rsplit_once('.')?.0))
            .collect();
        for package in packages {
            let Some(path) = package.strip_prefix(&format!("io.k8s.{module}.")) else {
                continue;
            };
            let has_types = |file: &str| {
                file.ends_with(".go") && !file.contains("generated") && !file.ends_with("_test.go")
            };
            for source in super::read_matching(&directory.join(path.replace('.', "/")), has_types)?
            {
                self.parse(package, &source);
            }
        }
        Ok(())
    }

    /// Adds the structs of a file that is formatted by gofmt.
    fn parse(&mut self, package: &str, source: &str) {
        let mut lines = source.lines();
        while let Some(line) = lines.next() {
            if let Some(name) = line
                .strip_prefix("type ")
                .and_then(|rest| rest.strip_suffix(" struct {"))
            {
                let fields = lines
                    .by_ref()
                    .take_while(|line| *line != "}")
                    .filter_map(parse_field);
                self.0.insert(format!("{package}.{name}"), fields.collect());
            }
        }
    }

    /// Finds a field by its name in JSON, also in inlined structs.
    pub fn field(&self, type_name: &str, name: &str) -> Option<GoField> {
        let (package, _) = type_name.rsplit_once('.')?;
        self.0.get(type_name)?.iter().find_map(|field| {
            if !field.name.is_empty() {
                return (field.name == name).then(|| field.clone());
            }
            if field.go_type.ends_with("TypeMeta") {
                // In protobuf, these fields are in the envelope.
                let found = self.field("io.k8s.apimachinery.pkg.apis.meta.v1.TypeMeta", name)?;
                return Some(GoField {
                    numbers: Vec::new(),
                    ..found
                });
            }
            let found = self.field(&format!("{package}.{}", field.go_type), name)?;
            Some(GoField {
                numbers: [&field.numbers[..], &found.numbers[..]].concat(),
                ..found
            })
        })
    }
}

fn parse_field(line: &str) -> Option<GoField> {
    let (declaration, tags) = line
        .split_once('`')
        .filter(|(declaration, _)| !declaration.contains("//"))?;
    let tag = |key: &str| {
        Some(
            tags.split_once(key)?
                .1
                .split('"')
                .nth(1)?
                .split(',')
                .map(str::to_owned),
        )
    };
    let mut json = tag("json:")?;
    Some(GoField {
        name: json.next()?,
        go_type: declaration.split_whitespace().last()?.to_owned(),
        options: json.collect(),
        numbers: tag("protobuf:")
            .and_then(|mut parts| parts.nth(1))
            .into_iter()
            .collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_fields_of_inlined_structs() {
        let source = r#"
type Outer struct {
	// Size int32 `json:"size" protobuf:"varint,1,opt"`
	Inner `json:"" protobuf:"bytes,2,opt,name=inner"`
}
type Inner struct {
	Size *int32 `json:"size,omitempty" protobuf:"varint,7,opt,name=size"`
}"#;
        let mut structs = GoStructs::default();
        structs.parse("p", source);
        let field = structs.field("p.Outer", "size").unwrap();
        assert_eq!(
            [
                field.go_type,
                field.options.concat(),
                field.numbers.join(".")
            ],
            ["*int32", "omitempty", "2.7"]
        );
    }
}
