//! `orlop image load --local` and `unpin`: imports images into the nodes of this host, and unpins them.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use image_store::{ImageRecord, ImageStore, ImageStoreConfig};

use crate::agent_config::{AgentConfig, NodeKind};
use config::data_dir::{self, DataDir};

/// Arguments of `orlop image unpin`.
#[derive(Args, Clone, Debug)]
pub struct ImageUnpinArgs {
    /// Data directory of the cluster
    #[arg(long, value_name = "DIR", env = data_dir::DATA_DIR_VARIABLE, default_value = data_dir::DATA_DIR)]
    data_dir: PathBuf,
    /// Names or IDs of the images
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

/// Flags of `orlop image load` for the nodes of this host.
#[derive(Args, Clone, Debug)]
pub struct LocalLoadArgs {
    /// Import into the nodes of this host instead, for all namespaces and with the names in the archive. Needs root
    #[arg(long, conflicts_with_all = ["tag", "platform", "quiet", "output"])]
    local: bool,
    /// Data directory of the cluster, for --local
    #[arg(long, value_name = "DIR", env = data_dir::DATA_DIR_VARIABLE, default_value = data_dir::DATA_DIR)]
    data_dir: PathBuf,
}

impl LocalLoadArgs {
    /// Returns whether `--local` is set.
    ///
    /// # Errors
    /// If `command_line` has only `--data-dir`. clap cannot check that: the configuration file also sets this flag.
    pub fn is_requested(&self, mut command_line: impl Iterator<Item = OsString>) -> Result<bool> {
        if !self.local
            && command_line
                .any(|word| word.to_string_lossy().split('=').next() == Some("--data-dir"))
        {
            bail!("--data-dir needs --local, which imports into the nodes of this host");
        }
        Ok(self.local)
    }
}

/// Runs `orlop image unpin`.
pub fn unpin(arguments: &ImageUnpinArgs) -> Result<()> {
    let stores = stores(&arguments.data_dir)?;
    arguments
        .images
        .iter()
        .try_for_each(|name| unpin_image(&stores, name))
}

fn unpin_image(stores: &[Arc<ImageStore>], name: &str) -> Result<()> {
    let mut is_found = false;
    for store in stores {
        if store.find(name)?.is_some() {
            store.unpin(name)?;
            is_found = true;
        }
    }
    if !is_found {
        bail!(
            "no node of this host has the image {name}; `orlop get nodes -o yaml` lists their images"
        );
    }
    println!("unpinned {name}");
    Ok(())
}

/// Runs `orlop image load --local`. The file `-` is stdin.
pub fn load(arguments: &LocalLoadArgs, files: &[PathBuf]) -> Result<()> {
    let stores = stores(&arguments.data_dir)?;
    let nodes = if stores.len() == 1 {
        "1 node".to_owned()
    } else {
        format!("{} nodes", stores.len())
    };
    for file in files {
        let is_stdin = file.as_os_str() == "-";
        if is_stdin && std::io::stdin().is_terminal() {
            bail!("stdin is a terminal; name a file, or redirect it");
        }
        let file = if is_stdin {
            Path::new("/dev/stdin")
        } else {
            file
        };
        for name in load_into(&stores, file)? {
            println!("loaded {name} into {nodes}");
            if let Some(note) = pull_note(&name) {
                eprintln!("note: {note}");
            }
        }
    }
    Ok(())
}

/// Returns why a pod would not use a loaded image. `name` is its full name, or its ID.
fn pull_note(name: &str) -> Option<String> {
    if !name.contains('/') {
        return Some(
            "this image has no name, so pods find it only by its ID; save it as NAME:TAG"
                .to_owned(),
        );
    }
    name.ends_with(":latest").then(|| {
        format!("pods still pull {name} from its registry, because of the tag `latest`; set `imagePullPolicy: IfNotPresent` or use another tag")
    })
}

/// Opens the image stores of all nodes with containers. Running nodes see new images immediately.
fn stores(data_dir: &Path) -> Result<Vec<Arc<ImageStore>>> {
    let root = data_dir.canonicalize().with_context(|| {
        format!(
            "no cluster in {}; set --data-dir to its data directory",
            data_dir.display()
        )
    })?;
    let layout = DataDir::new(root);
    let mut stores = Vec::new();
    for dir in std::fs::read_dir(layout.nodes()).into_iter().flatten() {
        let dir = dir
            .with_context(|| format!("reading {}", layout.nodes().display()))?
            .path();
        let Ok(text) = std::fs::read(dir.join(data_dir::AGENT_FILE)) else {
            continue;
        };
        let file: AgentConfig = serde_json::from_slice(&text)
            .with_context(|| format!("reading {}", dir.join(data_dir::AGENT_FILE).display()))?;
        if let NodeKind::Embedded { name, .. } = file.role {
            stores.push(open(layout.images(), name)?);
        }
    }
    ensure!(
        !stores.is_empty(),
        "no node with containers in {}; set --data-dir to the cluster's data directory",
        layout.root().display()
    );
    Ok(stores)
}

fn open(content_dir: PathBuf, namespace: String) -> Result<Arc<ImageStore>> {
    Ok(ImageStore::open(ImageStoreConfig {
        content_dir,
        namespace,
        registries_file: PathBuf::new(),
        parallel_layers: 1,
        node_address: None,
    })?)
}

/// Imports one archive into all stores. Returns the names of its images.
fn load_into(stores: &[Arc<ImageStore>], file: &Path) -> Result<Vec<String>> {
    let Some((first, others)) = stores.split_first() else {
        return Ok(Vec::new());
    };
    let records = first.load_archive(file)?;
    for other in others {
        for record in &records {
            other.import_from_node(record)?;
        }
    }
    Ok(records.iter().flat_map(|record| names(record)).collect())
}

/// Returns the tags of an image, or its ID if it has none.
fn names(record: &ImageRecord) -> Vec<String> {
    if record.tags.is_empty() {
        vec![record.id.clone()]
    } else {
        record.tags.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_cluster_is_reported_in_one_line() {
        let folder = tempfile::tempdir().unwrap();
        for dir in [folder.path().to_owned(), folder.path().join("none")] {
            let error = format!("{:#}", stores(&dir).map(|_| ()).unwrap_err());
            assert!(
                error.contains("--data-dir") && !error.contains('\n'),
                "{error}"
            );
        }
    }

    #[test]
    fn error_contains_the_name_of_a_missing_archive() {
        let folder = tempfile::tempdir().unwrap();
        let store = open(folder.path().join("images"), "node-1".to_owned()).unwrap();
        let error = format!(
            "{:#}",
            load_into(&[store], &folder.path().join("no.tar")).unwrap_err()
        );
        assert!(error.contains("no.tar") && !error.contains('\n'), "{error}");
    }

    #[test]
    fn data_directory_on_the_command_line_needs_local() {
        let check = |local, word: &str| {
            LocalLoadArgs {
                local,
                data_dir: PathBuf::new(),
            }
            .is_requested([word.into()].into_iter())
            .ok()
        };
        assert_eq!(
            (check(true, "--data-dir"), check(false, "a.tar")),
            (Some(true), Some(false))
        );
        assert_eq!(
            (check(false, "--data-dir"), check(false, "--data-dir=/d")),
            (None, None)
        );
    }

    #[test]
    fn note_says_when_pods_still_pull() {
        assert!(
            pull_note("docker.io/library/app:latest")
                .unwrap()
                .contains("IfNotPresent")
        );
        assert!(pull_note("sha256:12").unwrap().contains("no name"));
        assert_eq!(pull_note("docker.io/library/app:v1"), None);
    }
}
