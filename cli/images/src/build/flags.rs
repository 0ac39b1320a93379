//! Values of the flags of builds, in Docker's syntax.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use api::quantity::Quantity;
use build_protocol::{MAX_SECRET_BYTES, Secret};

use super::dockerfile::read_at_most;

/// Function that returns an environment variable.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// Smallest memory limit with which a container starts.
const MIN_MEMORY_BYTES: i64 = 6 << 20;

/// Parses `--build-arg NAME[=VALUE]`. A name without a value takes its value from the environment,
/// if the variable is set.
pub fn build_args(
    flags: &[String],
    environment: Environment<'_>,
) -> Result<BTreeMap<String, String>> {
    let mut arguments = BTreeMap::new();
    for flag in flags {
        ensure!(
            !flag.is_empty() && !flag.starts_with('='),
            "a --build-arg has no name; use NAME=VALUE"
        );
        if let Some((name, value)) = flag.split_once('=') {
            arguments.insert(name.to_owned(), value.to_owned());
        } else if let Some(value) = environment(flag) {
            let value = value
                .into_string()
                .ok()
                .with_context(|| format!("the environment variable {flag} is not UTF-8"))?;
            arguments.insert(flag.to_owned(), value);
        }
    }
    Ok(arguments)
}

/// Parses `--label NAME[=VALUE]`.
pub fn label(flag: &str) -> Result<(String, String)> {
    let (name, value) = flag.split_once('=').unwrap_or((flag, ""));
    ensure!(!name.is_empty(), "a --label has no name; use NAME=VALUE");
    Ok((name.to_owned(), value.to_owned()))
}

/// Splits `--build-context NAME=CONTEXT`.
pub fn named_context(flag: &str) -> Result<(&str, &str)> {
    let parts = flag
        .split_once('=')
        .filter(|(name, context)| !name.is_empty() && !context.is_empty());
    parts.context(
        "invalid --build-context: expected NAME=DIRECTORY, NAME=URL or NAME=docker-image://IMAGE",
    )
}

/// Parses `--secret id=ID[,type=file|env][,src=FILE|,env=VARIABLE]`, and reads the secret.
pub fn secret(flag: &str, environment: Environment<'_>) -> Result<(String, Secret)> {
    let mut id = None;
    let mut kind = None;
    let mut source = None;
    let mut variable = None;
    for field in flag.split(',') {
        // The field is not shown, because it may be the secret itself.
        match field.split_once('=') {
            Some(("id", value)) => id = Some(value),
            Some(("type", value @ ("file" | "env"))) => kind = Some(value),
            Some(("src" | "source", value)) => source = Some(value),
            Some(("env", value)) => variable = Some(value),
            _ => bail!("invalid --secret: expected id=ID,src=FILE or id=ID,env=VARIABLE"),
        }
    }
    let id = id
        .filter(|id| !id.is_empty())
        .context("a --secret has no id")?;
    ensure!(
        source.is_none() || variable.is_none(),
        "the secret {id} has both src and env"
    );
    let variable = match (kind, variable, source) {
        (_, Some(variable), _) => Some(variable),
        (Some("env"), None, source) => source.or(Some(id)),
        (None, None, None) => Some(id).filter(|id| environment(id).is_some()),
        _ => None,
    };
    let bytes = if let Some(variable) = variable {
        let value = environment(variable)
            .with_context(|| format!("secret {id}: the variable {variable} is not set"))?;
        read_at_most(value.as_encoded_bytes(), MAX_SECRET_BYTES)
            .with_context(|| format!("secret {id}"))?
    } else {
        let path = source.unwrap_or(id);
        let bytes = File::open(path).and_then(|file| read_at_most(file, MAX_SECRET_BYTES));
        bytes.with_context(|| format!("secret {id}: cannot read {path}"))?
    };
    Ok((id.to_owned(), Secret(bytes)))
}

/// Converts a size with one of Docker's lower-case units, such as `512m`, to a quantity. To Kubernetes, `m` is milli.
pub fn memory(flag: &str) -> Result<String> {
    let units = [("k", "Ki"), ("m", "Mi"), ("g", "Gi"), ("t", "Ti")];
    let text = flag.strip_suffix('b').unwrap_or(flag);
    let converted = units
        .iter()
        .find_map(|(docker, unit)| Some(format!("{}{unit}", text.strip_suffix(docker)?)));
    let text = converted.unwrap_or_else(|| text.to_owned());
    let quantity = text.parse::<Quantity>().ok();
    let bytes = quantity
        .with_context(|| format!("invalid --memory {flag}; use a size such as 2Gi"))?
        .value();
    // 0 means no limit.
    if bytes != 0 && bytes < MIN_MEMORY_BYTES {
        let hint = match text.parse::<u32>() {
            Ok(number @ 6..) => {
                format!("; a number without a unit is bytes: did you mean {number}Mi?")
            }
            Ok(number) => format!("; a number without a unit is bytes: did you mean {number}Gi?"),
            Err(_) => String::new(),
        };
        bail!("--memory {flag} is less than the minimum of 6Mi{hint}");
    }
    Ok(text)
}

/// Returns the name of an image that has no `-t`. It is never the name of a base image, which it
/// would replace in later builds.
pub fn default_tag(context: &Path, base_images: &BTreeSet<String>) -> Result<String> {
    let name = repository_of(context)?;
    let has_name = |base: &String| {
        oci::ImageName::parse_short(base, "default").is_ok_and(|image| image.repository == name)
    };
    Ok(if base_images.iter().any(has_name) {
        format!("{name}-build")
    } else {
        name
    })
}

/// Converts the name of a directory to a repository name.
fn repository_of(context: &Path) -> Result<String> {
    let path = context
        .canonicalize()
        .with_context(|| format!("cannot read {}", context.display()))?;
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_ascii_lowercase();
    if oci::ImageName::new("default", &name).is_ok() {
        return Ok(name);
    }
    let words: Vec<&str> = name
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    ensure!(
        !words.is_empty(),
        "cannot name the image after {}; name it with -t",
        path.display()
    );
    Ok(words.join("-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_units_become_quantities() {
        assert_eq!(
            ["512m", "2gb", "1Gi", "1G", "7000000b"].map(|flag| memory(flag).unwrap()),
            ["512Mi", "2Gi", "1Gi", "1G", "7000000"]
        );
    }

    #[test]
    fn secret_without_a_source_comes_from_its_variable() {
        let environment = |name: &str| (name == "KEY").then(|| "value".into());
        for flag in ["id=KEY", "id=a,env=KEY", "type=env,id=a,src=KEY"] {
            assert_eq!(secret(flag, &environment).unwrap().1.0, b"value", "{flag}");
        }
        for flag in [
            "id=missing",
            "id=a,env=OTHER",
            "type=file,id=KEY",
            "env=KEY",
            "id=a,hunter2",
        ] {
            assert!(!format!("{:#}", secret(flag, &environment).unwrap_err()).contains("hunter2"));
        }
    }
}
