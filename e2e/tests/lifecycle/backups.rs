//! Moves and backups of local volumes, and restores after the loss of a namespace, a node and the whole cluster.

use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use e2e::cluster::ClusterDir;
use e2e::kubectl::Kubectl;
use e2e::wait::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::child_of;
use super::local_volumes::{DATABASE, exec, files, start};

/// Runs `orlop` with the words of a line in the folder of the test, and returns its messages and its output.
fn orlop(dir: &ClusterDir, line: &str) -> Result<String> {
    let mut command = Command::new(e2e::binary::path()?);
    command
        .args(line.split(' '))
        .current_dir(dir.folder())
        .env("KUBECONFIG", dir.data_dir().join("kubeconfig"));
    let output = command.output()?;
    let messages = String::from_utf8([output.stderr, output.stdout].concat())?;
    ensure!(output.status.success(), "orlop {line}: {messages}");
    Ok(messages)
}

pub fn backup(dir: &ClusterDir, line: &str) -> Result<String> {
    orlop(
        dir,
        &format!("backup {line} --repository repository --key-file key"),
    )
}

/// Checks that a backup command fails with this reason.
fn backup_fails(dir: &ClusterDir, line: &str, reason: &str) -> Result<()> {
    let result = backup(dir, line);
    ensure!(
        result
            .as_ref()
            .is_err_and(|error| error.to_string().contains(reason)),
        "{line}: {result:?}"
    );
    Ok(())
}

/// Checks that the database runs on a node and has this row, and then changes the row.
fn expect(kubectl: &Kubectl, node: &str, row: &str) -> Result<()> {
    kubectl.until("pod/db-0", "{.spec.nodeName}", node)?;
    let found = exec(kubectl, "db-0", &["cat", "/data/row"])?;
    ensure!(found == row, "the volume has {found:?} instead of {row:?}");
    exec(kubectl, "db-0", &["write", "/data/row", "changed"]).map(drop)
}

/// Restores the namespace while another client, such as a GitOps controller, keeps applying the database.
fn restore_while_applied(dir: &ClusterDir, shop: &Kubectl, restore: &str) -> Result<()> {
    std::thread::scope(|scope| {
        let restoring = scope.spawn(|| backup(dir, restore));
        while !restoring.is_finished() {
            // Fails until the claim has its data.
            let _ = shop.apply(DATABASE);
        }
        restoring
            .join()
            .map_err(|_| anyhow!("the restore has panicked"))?
            .map(drop)
    })
}

/// Lets the StatefulSet replace its claim by an empty one. The restore must not take that for the claim in the backup,
/// and what it replaces can be recovered.
fn replaced_claim_is_noticed(
    dir: &ClusterDir,
    shop: &Kubectl,
    restore: &str,
    node: &str,
) -> Result<()> {
    let other = if node == "node-1" { "node-2" } else { "node-1" };
    shop.ok(&["cordon", other])?;
    shop.ok(&["delete", "pvc/data-db-0", "pod/db-0", "--wait=false"])?;
    eventually("the claim is replaced", || {
        ensure!(
            shop.path("pvc/data-db-0", "{.metadata.deletionTimestamp}")?
                .is_empty()
        );
        Ok(())
    })?;
    exec(shop, "db-0", &["write", "/data/row", "replaced"])?;
    backup_fails(dir, restore, "the claim is not the one in the backup")?;
    backup(dir, &format!("{restore} --skip-data data-db-0"))?;
    backup(dir, &format!("{restore} --overwrite"))?;
    expect(shop, node, "older").context("after the restore of a replaced claim")?;

    let kept_file = || -> Result<String> {
        let listed = orlop(dir, "-n shop volume recover data-db-0")?;
        let number = listed
            .lines()
            .last()
            .and_then(|line| line.split(' ').next());
        Ok(format!(
            "-n shop volume recover data-db-0 --file {}",
            number.context("no file is listed")?
        ))
    };
    orlop(dir, &kept_file()?)?;
    expect(shop, node, "replaced").context("after the recovery of the replaced file")?;
    orlop(dir, &format!("{} --delete", kept_file()?))?;
    ensure!(kept_file().is_err(), "a kept file is left");
    shop.ok(&["uncordon", other]).map(drop)
}

/// Gives the volume a replica, switches over to it, and ends the replication.
fn switch_over(dir: &ClusterDir, shop: &Kubectl, to: &str) -> Result<()> {
    let set_replicated = |wanted: bool| {
        shop.ok(&[
            "annotate",
            "--overwrite",
            "pvc/data-db-0",
            &format!("orlop.dev/replicate={wanted}"),
        ])?;
        eventually("the volume follows the annotation of its claim", || {
            let annotations = shop.path("pv", "{.items[0].metadata.annotations}")?;
            ensure!(
                annotations.contains("local.orlop.dev/replication") == wanted,
                "{annotations}"
            );
            Ok(())
        })
    };

    set_replicated(true)?;
    exec(shop, "db-0", &["write", "/data/row", "replicated"])?;
    orlop(
        dir,
        &format!("-n shop volume move data-db-0 --to-node {to}"),
    )?;
    expect(shop, to, "replicated").context("after the switchover")?;
    set_replicated(false)
}

pub fn moved_backed_up_and_restored() -> Result<()> {
    let dir = ClusterDir::new(2)?;
    let (cluster, kubectl) = start(&dir)?;
    let shop = kubectl.create_namespace("shop")?;
    shop.apply(DATABASE)?;
    exec(&shop, "db-0", &["write", "/data/row", "older"])?;
    backup_fails(&dir, "create --require-repository", "it does not exist")?;
    ensure!(
        !dir.folder().join("key").exists(),
        "a key was created for no repository"
    );
    backup_fails(
        &dir,
        "create --freeze-timeout 0s",
        "within the freeze timeout",
    )?;
    let messages = backup(&dir, "create --require-repository")?;
    let summary = messages
        .lines()
        .find_map(|line| line.strip_prefix("backup ")?.split_once(':'));
    let (older, _) = summary.context("the ID of the backup is not printed")?;
    exec(&shop, "db-0", &["write", "/data/row", "saved"])?;
    backup(&dir, "create")?;
    let first = shop.path("pod/db-0", "{.spec.nodeName}")?;
    let second = if first == "node-1" {
        "node-2"
    } else {
        "node-1"
    };

    kubectl.ok(&["delete", "namespace", "shop"])?;
    eventually("the volume is deleted", || {
        ensure!(kubectl.path("pv", "{.items}")? == "[]");
        Ok(())
    })?;
    let restore = format!("restore-namespace shop --backup {older}");
    ensure!(backup(&dir, &format!("{restore} --dry-run"))?.contains("statefulsets.apps/db"));
    kubectl.fails(&["get", "namespace", "shop"])?;
    restore_while_applied(&dir, &shop, &restore)?;
    expect(&shop, &first, "older").context("after the restore of the namespace")?;
    replaced_claim_is_noticed(&dir, &shop, &restore, &first)?;

    let moving = format!("-n shop volume move data-db-0 --to-node {second}");
    let pod = shop.path("pod/db-0", "{.metadata.uid}")?;
    exec(&shop, "db-0", &["truncate", "/data/sparse", "8192"])?;
    ensure!(orlop(&dir, &moving).is_err_and(|error| error.to_string().contains("sparse files")));
    ensure!(
        shop.path("pod/db-0", "{.metadata.uid}")? == pod,
        "a move that had to fail has deleted the pod"
    );
    exec(&shop, "db-0", &["remove", "/data/sparse"])?;
    orlop(&dir, &moving)?;
    expect(&shop, second, "changed").context("after the move")?;
    ensure!(files(&dir)?.iter().filter(|path| path.is_file()).count() == 1);
    switch_over(&dir, &shop, &first)?;
    let lost = first.as_str();
    backup(&dir, "create")?;
    exec(&shop, "db-0", &["write", "/data/row", "newer"])?;

    let lost_node = format!("restore-volumes --from-node {lost} --to-node {second}");
    ensure!(
        backup(&dir, &lost_node).is_err(),
        "a ready node has lost its volume"
    );
    let agent_file = dir.data_dir().join("nodes").join(lost).join("agent.json");
    let agent = Pid::from_raw(child_of(cluster.pid(), &agent_file.to_string_lossy())?);
    std::fs::write(agent_file.with_file_name("no-watchdog"), "")?;
    kill(agent, Signal::SIGSTOP)?;
    let restored = kubectl.ok(&["delete", "node", lost]).and_then(|_| {
        // The failed backup keeps the last data of the volume, although it deletes all other backups.
        ensure!(
            backup(&dir, "create --keep 1").is_err(),
            "a volume of a lost node was backed up"
        );
        backup(&dir, &lost_node)
    });
    kill(agent, Signal::SIGCONT)?;
    ensure!(restored?.contains(" ago"));
    expect(&shop, second, "changed").context("after the loss of a node")?;

    backup(&dir, "create")?;
    cluster.stop(Signal::SIGTERM)?;
    std::fs::remove_dir_all(dir.data_dir())?;
    backup(
        &dir,
        &format!("restore --data-dir {}", dir.data_dir().display()),
    )?;
    let (cluster, kubectl) = start(&dir)?;
    backup(&dir, "restore-volumes --adopt")?;
    expect(&kubectl.namespaced("shop"), second, "changed")
        .context("after the restore of the cluster")?;
    cluster.stop(Signal::SIGTERM)
}
