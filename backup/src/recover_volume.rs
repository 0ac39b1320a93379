//! Lists, recovers and deletes the files of a volume that a restore, a move or a failover has
//! replaced.
//!
//! Users select a replaced file by its *number*, which is usually the time of its replacement. A
//! *kept* file stays until the user deletes it. Other replaced files expire after a day, or when
//! their node needs the space. An *earlier state*, which the node of a replica keeps after a
//! resynchronisation, is listed like a file, and becomes a kept file when it is used.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use api_typed::replicated_volume::Replicated;
use api_typed::storage;
use api_typed::volume_integrity::EarlierState;
use backup_core::claim::RESTORED_FROM;
use backup_core::placement::RESTORING_TO;
use backup_core::switch_steps::Step;
use command_plan::{Action, Impact, Object, Plan};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

use crate::cluster::{Cluster, MOVING_FROM, require_no_takeover, volume_id};
use crate::namespace_lock::{self, restore_lock};
use crate::node_files::NodeFiles;
use crate::switch::{self, Switch};

/// File numbers below this limit are hashes of a node's name. Larger numbers are times.
const NODE_HASH_LIMIT: u64 = 999_983;

/// Replaced file of a volume.
#[derive(Clone, Debug)]
pub struct ReplacedFile {
    /// Node that has it.
    pub node: String,
    /// Its number on that node: about the time of its replacement, in seconds since 1970.
    pub number: u64,
    /// Whether it stays until the user deletes it. Otherwise the node deletes it after a day, or
    /// for its space.
    pub is_kept: bool,
    /// Set if it is an earlier state of the replica, and not yet a file of its own.
    pub state: Option<EarlierState>,
    /// Whether the file still has the name of its volume, because its node was lost when the volume
    /// was assigned to another node.
    has_volume_name: bool,
}

impl ReplacedFile {
    /// Returns whether its number is a time.
    pub fn has_time(&self) -> bool {
        self.number >= NODE_HASH_LIMIT
    }
}

/// Returns the number for a file that a node stores under the name of its volume. It is a hash of
/// the node's name, so that every command arrives at the same number.
fn node_file_number(node: &str) -> u64 {
    node.bytes().fold(0, |number, byte| {
        (number * 257 + u64::from(byte)) % NODE_HASH_LIMIT
    })
}

/// Returns the replaced files of the volume of a claim.
///
/// # Errors
/// When the claim has no local volume, or a node fails.
pub fn replaced_files(
    cluster: &Cluster,
    namespace: &str,
    claim: &str,
) -> Result<Vec<ReplacedFile>> {
    let volume = volume_of(cluster, namespace, claim)?;
    let id = volume_id(&volume);
    // During a move or a restore, the file on another node can be the only copy of the data, so it
    // is not listed as replaced.
    let is_moving = [MOVING_FROM, RESTORING_TO]
        .iter()
        .any(|key| volume.annotation(key).is_some())
        || require_no_takeover(&volume).is_err();

    let mut files = Vec::new();
    for (node, client) in NodeFiles::new(cluster).clients()? {
        if !is_moving && node_of(&volume) != Some(node.as_str()) && client.exists(&id)? {
            let number = node_file_number(node);
            files.push(ReplacedFile {
                node: node.clone(),
                number,
                is_kept: true,
                state: None,
                has_volume_name: true,
            });
        }

        match client.replaced(&id) {
            Ok(numbers) => {
                for number in numbers {
                    files.push(ReplacedFile {
                        node: node.clone(),
                        number,
                        is_kept: client.exists(&id.kept(number))?,
                        state: None,
                        has_volume_name: false,
                    });
                }
            }
            Err(error) => (cluster.report)(&format!(
                "warning: cannot list the replaced files of node {node}: {error}"
            )),
        }
    }

    let nodes = cluster.list::<Node>(None)?;
    if let Some(replicated) = Replicated::of(&volume, &nodes)
        && let Some(node) = replicated.record.target()
    {
        for state in replicated.copies().earlier_states() {
            // An interrupted command may have made its file already.
            if files
                .iter()
                .all(|file| file.node != node || file.number != state.number)
            {
                files.push(ReplacedFile {
                    node: node.to_owned(),
                    number: state.number,
                    is_kept: false,
                    state: Some(*state),
                    has_volume_name: false,
                });
            }
        }
    }
    Ok(files)
}

/// Returns the plan of [`recover_volumes`].
///
/// # Errors
/// When a claim has no such file, or its pods would not start again.
pub fn recovery_plan(
    cluster: &Cluster,
    namespace: &str,
    claims: &BTreeSet<String>,
    number: u64,
) -> Result<Plan> {
    // An interrupted command may have used the files already.
    let is_repeated = restore_lock(cluster, namespace)?.is_some();

    let mut plan = Plan::default();
    for claim in claims {
        cluster.require_controllers(&volume_of(cluster, namespace, claim)?)?;
        let mut data = format!("file {number}");
        if !is_repeated && let Some(state) = find_file(cluster, namespace, claim, number)?.state {
            data = format!("its state of {:.0}", state.time);
        }

        let key = format!("{namespace}/{claim}");
        let object = Object::with_key(PersistentVolumeClaim::KIND, &key);
        let loss = format!("it returns to {data}; later writes stay only in the replaced file");
        plan.data_loss.push(Impact::new(&object, &loss));
        plan.interruptions.push(Impact::new(
            &object,
            "its pods are stopped while its file is replaced",
        ));
        let summary = format!("return {key} to {data}");
        plan.steps
            .push(command_plan::Step::new(Action::Update, object, summary));
    }
    Ok(plan)
}

/// Switches claims to their kept files with this `number`, and keeps their present files instead.
/// Their pods are stopped for the switch. The call can be repeated after any failure.
///
/// # Errors
/// When there is no such file, or the pods do not become ready again.
pub fn recover_volumes(
    cluster: &Cluster,
    namespace: &str,
    claims: &BTreeSet<String>,
    number: u64,
) -> Result<()> {
    let names: Vec<&str> = claims.iter().map(String::as_str).collect();
    let command = format!(
        "volume recover {} -n {namespace} --file {number}",
        names.join(" ")
    );
    // The data comes from a node, so the lock names no backup.
    let backup_id = "";
    let arguments = command.split(' ').map(str::to_owned).collect();
    let mut lock = namespace_lock::for_command(cluster, namespace, backup_id, arguments)?;

    let nodes = cluster.list::<Node>(None)?;
    let mut switches = Vec::new();
    for claim in claims {
        let volume = volume_of(cluster, namespace, claim)?;
        ensure!(
            volume.annotation(MOVING_FROM).is_none(),
            "claim {claim} is being moved; finish or cancel `orlop volume move`"
        );
        // Only another file can end a failover to a replica that has turned out to be unusable.
        let replicated = Replicated::of(&volume, &nodes);
        if replicated.is_none_or(|state| state.copies().promotion_failure().is_none()) {
            require_no_takeover(&volume)?;
        }
        cluster.require_controllers(&volume)?;

        let switch = Switch {
            claim: claim.clone(),
            incoming: volume_id(&volume).kept(number),
            volume,
            patch: json!({}),
        };
        // `Step::Write` means that the volume's node has no kept file with this number. The file is
        // then on another node, or is an expiring file.
        let lacks_kept_file = cluster.is_lost(switch.node())?
            || switch.next_step(cluster, lock.number)? == Step::Write;
        if lacks_kept_file && !lock.has_data {
            let file = find_file(cluster, namespace, claim, number)?;
            if let Some(state) = &file.state {
                (cluster.report)(&format!(
                    "copying the state of {:.0} of claim {claim} from node {}",
                    state.time, file.node
                ));
                cluster
                    .connect(&file.node)?
                    .export_state(&volume_id(&switch.volume), number)
                    .with_context(|| format!("cannot read state {number} on node {}", file.node))?;
            } else if !file.is_kept {
                ensure!(
                    claims.len() == 1,
                    "recover the file {number} of claim {claim} with a command of its own"
                );
                return recover_expiring(cluster, namespace, &switch, &file);
            }

            // The file is on another node, and has to follow the volume.
            let mut source = cluster.connect(&file.node)?;
            let mut destination = cluster.connect(switch.node())?;
            if file.has_volume_name {
                let renamed = source.rename(&volume_id(&switch.volume), &switch.incoming.name);
                renamed
                    .with_context(|| format!("cannot use file {number} on node {}", file.node))?;
            }
            source.copy(&switch.incoming, &mut destination, &switch.incoming)?;
            source.delete(&switch.incoming)?;
        }
        switches.push(switch);
    }
    switch::require_permissions(cluster, namespace)?;

    // While a node has a connection, `orlop status` knows that the command still runs.
    let _connection = switches
        .first()
        .map(|switch| cluster.connect(switch.node()))
        .transpose()?;
    for switch in &switches {
        clear_restored_from(cluster, &switch.volume)?;
    }

    namespace_lock::set(cluster, namespace, Some(&lock))?;
    let switches: Vec<&Switch> = switches.iter().collect();
    let switched = switch::execute(cluster, namespace, &mut lock, &switches);
    switched.map_err(|error| anyhow!("{error:#}; {}", lock.advice(namespace)))?;

    namespace_lock::release_claims(cluster, namespace, &mut lock)?;
    let ready = switch::wait_until_ready(cluster, namespace, &names, None);
    namespace_lock::set(cluster, namespace, None)?;
    ready
}

/// Deletes the kept files of claims that have this `number`.
///
/// # Errors
/// When a claim has no such file, or a restore in the namespace has not finished.
pub fn delete_kept_files(
    cluster: &Cluster,
    namespace: &str,
    claims: &BTreeSet<String>,
    number: u64,
) -> Result<()> {
    if let Some(lock) = restore_lock(cluster, namespace)? {
        bail!(
            "a restore in namespace {namespace} has not finished; {}",
            lock.advice(namespace)
        );
    }

    // Find all files before deleting any of them.
    let nodes = cluster.list::<Node>(None)?;
    let mut files = Vec::new();
    for claim in claims {
        let file = find_file(cluster, namespace, claim, number)?;
        ensure!(
            file.is_kept,
            "node {} deletes the file {number} by itself, after a day or for its space",
            file.node
        );
        let volume = volume_of(cluster, namespace, claim)?;
        if let Some(state) = Replicated::of(&volume, &nodes) {
            let copies = state.copies();
            let is_damaged = copies.unrepaired_damage().any(|damage| damage.is_inherited);
            ensure!(
                !is_damaged && copies.promotion_failure().is_none(),
                "claim {claim} is damaged, so file {number} may be its last good copy; see `orlop why \
                 pvc/{claim} -n {namespace}`"
            );
        }

        let id = volume_id(&volume);
        let file_id = if file.has_volume_name {
            id
        } else {
            id.kept(number)
        };
        files.push((claim, file.node, file_id));
    }

    for (claim, node, file) in files {
        cluster
            .connect(&node)?
            .delete(&file)
            .with_context(|| format!("cannot delete {} on node {node}", file.name))?;
        (cluster.report)(&format!(
            "deleted file {number} of {namespace}/{claim} on node {node}"
        ));
    }
    Ok(())
}

/// Fails if a node that is to be removed keeps files for the user.
///
/// # Errors
/// When the node has a kept file, or a request to the API server or the node fails.
pub fn check_kept_files(cluster: &Cluster, node: &str) -> Result<()> {
    let mut volumes = cluster.list::<PersistentVolume>(None)?;
    volumes.retain(|volume| node_of(volume).is_some() && storage::volume_phase(volume) == "Bound");
    // The files cannot be listed on a lost node, nor from Windows (see `Cluster::connect`).
    if volumes.is_empty() || !cfg!(unix) || cluster.is_lost(node)? {
        return Ok(());
    }

    let mut client = cluster.connect(node)?;
    for volume in &volumes {
        let Some(claim) = storage::claim_key(volume) else {
            continue;
        };
        let id = volume_id(volume);
        for number in client.replaced(&id)? {
            ensure!(
                !client.exists(&id.kept(number))?,
                "only node {node} has a kept file of {claim}, which `orlop volume recover {} -n {} \
                 --file {number} --delete` deletes",
                claim.name,
                claim.namespace
            );
        }
    }
    Ok(())
}

/// Returns the replaced file of a claim that has this `number`. Prefers a file on the volume's
/// node.
fn find_file(cluster: &Cluster, namespace: &str, claim: &str, number: u64) -> Result<ReplacedFile> {
    let volume = volume_of(cluster, namespace, claim)?;
    let files = replaced_files(cluster, namespace, claim)?
        .into_iter()
        .filter(|file| file.number == number);
    files.max_by_key(|file| node_of(&volume) == Some(file.node.as_str())).with_context(|| {
        format!(
            "no node has the file {number}; `orlop volume recover {claim} -n {namespace}` lists \
             the files"
        )
    })
}

/// Swaps an expiring file with the present file of the volume on the same node.
fn recover_expiring(
    cluster: &Cluster,
    namespace: &str,
    switch: &Switch,
    file: &ReplacedFile,
) -> Result<()> {
    let Switch { claim, volume, .. } = switch;
    let ReplacedFile { node, number, .. } = file;
    clear_restored_from(cluster, volume)?;
    match cluster.connect(node)?.recover(&volume_id(volume), *number) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {
            bail!(
                "claim {claim} is in use; scale its workload to 0 replicas, and wait until its \
                 pods are gone"
            )
        }
        result => result.with_context(|| format!("cannot recover file {number} on node {node}"))?,
    }

    (cluster.report)(&format!(
        "recovered file {number} of claim {claim} on node {node}"
    ));
    if node_of(volume) != Some(node.as_str()) {
        (cluster.report)(&format!(
            "the volume is on another node; use the file with `orlop volume move {claim} -n \
             {namespace} --to-node {node} --adopt`"
        ));
    }
    Ok(())
}

/// Records that a volume will no longer have the data that a restore has written to it. This comes
/// first, because the command can be interrupted.
fn clear_restored_from(cluster: &Cluster, volume: &PersistentVolume) -> Result<()> {
    cluster.annotate::<PersistentVolume>(None, volume.name(), RESTORED_FROM, None)
}

/// Returns the local volume of a claim.
pub(crate) fn volume_of(
    cluster: &Cluster,
    namespace: &str,
    name: &str,
) -> Result<PersistentVolume> {
    let claim = cluster.get::<PersistentVolumeClaim>(Some(namespace), name)?;
    let claim = claim.with_context(|| format!("claim {namespace}/{name} does not exist"))?;

    let volume = match storage::volume_name(&claim) {
        Some(volume_name) => cluster.get::<PersistentVolume>(None, volume_name)?,
        None => None,
    };
    let local =
        volume.filter(|volume| node_of(volume).is_some() && storage::is_bound_to(volume, &claim));
    local.with_context(|| format!("claim {} is not bound to a local volume", claim.key()))
}
