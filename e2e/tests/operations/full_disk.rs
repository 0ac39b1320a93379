//! Databases on thin volumes, on a disk of 2 GiB that one of them and then another program fills.
//!
//! The pods run the programs of the host, from its `/usr`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::image::TOOL;
use e2e::machine::Machine;
use e2e::wait::eventually_within;
use serde_json::{Value, json};

use super::installation::{self, on_machines};

const ROUNDS: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(300);
/// Least ratio of the rate of `pgbench` on a volume to that on a directory of the host.
const MIN_RATE_RATIO: f64 = 0.85;

const PSQL: &str = "psql -h 127.0.0.1 -U postgres -qAt -c";
const POSTGRES: &str = "PATH=$PATH:$(ls -d /usr/lib/postgresql/*/bin | tail -1)
    [ -e /data/pg/PG_VERSION ] || initdb -U postgres -A trust /data/pg
    rm -f /data/pg/postmaster.pid; postgres -D /data/pg -k '' -p ${PORT:-5432}";

/// Server, and the shell commands of its client. `$id` is the key of a new row.
struct Database {
    name: &'static str,
    server: &'static str,
    client: &'static str,
    create: &'static str,
    insert: &'static str,
    select: &'static str,
}

const SQL: Database = Database {
    name: "postgres",
    server: POSTGRES,
    client: PSQL,
    create: "'create table if not exists entries (id bigint primary key)'",
    insert: "\"insert into entries values ($id)\"",
    select: "'select id from entries'",
};

const DATABASES: [Database; 3] = [
    SQL,
    Database {
        name: "mariadb",
        // A data directory of InnoDB survives a crash only after its first clean shutdown.
        server: "mkdir -p /data/test
            run='mariadbd --no-defaults -h/data -t/data --socket=/data/s --skip-grant-tables --innodb-use-native-aio=0'
            [ -e /data/ibdata1 ] || $run --bootstrap; $run",
        client: "mariadb --no-defaults -h 127.0.0.1 -N test -e",
        ..SQL
    },
    Database {
        name: "redis",
        server: "redis-server --dir /data --appendonly yes --appendfsync always --save ''",
        client: "redis-cli -e",
        create: "ping",
        insert: "sadd entries $id",
        select: "smembers entries",
    },
];

/// No committed row is lost, no file system is damaged, and the API accepts writes all the time.
pub fn twenty_times() -> Result<()> {
    on_machines(|[machine]: &mut [Machine; 1], archive| {
        let records = install(machine, archive)?;
        for database in &DATABASES {
            deploy(machine, database.name, database.server, &records, None)?;
        }
        start_clients(machine, &records)?;
        for round in 1..=ROUNDS {
            let outcome = run_round(machine, &records, round);
            outcome.with_context(|| format!("round {round}\n{}", log_ends(&records)))?;
        }
        Ok(())
    })
}

/// Compares PostgreSQL on a volume with the same pod on a directory of the same disk.
pub fn pgbench() -> Result<()> {
    on_machines(|[machine]: &mut [Machine; 1], archive| {
        let records = install(machine, archive)?;
        let directory = format!("{}/directory", machine.disk);
        machine.shell(&format!("mkdir -m 777 {directory}"))?;
        let pgbench = |port: u16, flags: &str| {
            machine.shell(&format!(
                "pgbench -h 127.0.0.1 -U postgres -p {port} {flags} postgres"
            ))
        };
        for (name, port, directory) in [
            ("volume", 5432, None),
            ("directory", 5433, Some(directory.as_str())),
        ] {
            deploy(
                machine,
                name,
                &format!("PORT={port}; {POSTGRES}"),
                &records,
                directory,
            )?;
            eventually_within(TIMEOUT, "the tables are created", || {
                pgbench(port, "-i -s 5")
            })?;
        }
        let mut rates = [0.0; 2];
        for _ in 0..5 {
            for (rate, port) in rates.iter_mut().zip([5432, 5433]) {
                let report = pgbench(port, "-c 4 -T 15")?;
                let tps = report
                    .split("tps = ")
                    .nth(1)
                    .and_then(|rest| rest.split(' ').next());
                *rate += tps.context("pgbench reports no rate")?.parse::<f64>()? / 5.0;
            }
        }
        let [volume, host] = rates;
        println!(
            "pgbench: {volume:.0} tps on a volume, {host:.0} on the host: {:.2}",
            volume / host
        );
        ensure!(volume / host >= MIN_RATE_RATIO, "the volume is too slow");
        Ok(())
    })
}

fn run_round(machine: &mut Machine, records: &str, round: usize) -> Result<()> {
    let disk = machine.disk.clone();
    let fill = "create unlogged table if not exists filler (text text); alter table filler alter text set storage plain";
    eventually_within(TIMEOUT, "the table exists", || {
        machine.shell(&format!("{PSQL} '{fill}'"))
    })?;
    let insert = "insert into filler select repeat('x', 8000) from generate_series(1, 300000)";
    let error = machine.shell(&format!("{PSQL} \"{insert}\" 2>&1 || true"))?;
    ensure!(
        error.contains("No space left on device") || error.contains("server closed"),
        "{error}"
    );
    let left = free_mib(machine)?;
    ensure!(
        (100..500).contains(&left),
        "PostgreSQL got ENOSPC with {left} MiB free"
    );
    write_to_api(machine, round)?;

    // At once, or as fast as the page cache permits. The second command takes what volumes have given back.
    let first = if round % 4 < 2 {
        "fallocate -l 2G"
    } else {
        "cp /dev/zero"
    };
    machine.shell(&format!(
        "set +e; {first} {disk}/other-1; sleep 2; cp /dev/zero {disk}/other-2; sync -f {disk}"
    ))?;
    write_to_api(machine, round)?;
    let logs = machine.shell(&format!(
        "grep -i 'input/output error\\|read-only file' {records}/*.log || true"
    ))?;
    ensure!(logs.is_empty(), "{logs}");
    if round.is_multiple_of(2) {
        machine.cut_power()?;
        machine.boot()?;
        check_file_systems(machine)?;
        // The databases have seen their disk fail.
        machine.shell(&format!("rm {records}/*.log"))?;
        installation::start_server(machine, "")?;
        write_to_api(machine, round)?;
    }
    machine.shell(&format!("rm -f {disk}/other-*"))?;
    eventually_within(TIMEOUT, "the table is emptied", || {
        machine.shell(&format!("{PSQL} 'truncate filler'"))
    })?;
    if round.is_multiple_of(2) {
        start_clients(machine, records)?;
    }
    let rows = DATABASES
        .iter()
        .map(|it| check_rows(machine, records, it))
        .collect::<Result<Vec<_>>>()?;
    eventually_within(TIMEOUT, "the volume gives the space back", || {
        ensure!(free_mib(machine)? > 600);
        Ok(())
    })?;
    println!("round {round}: ENOSPC with {left} MiB free; committed rows: {rows:?}");
    Ok(())
}

/// Starts the server. Returns a directory outside the disk, for logs and the keys of committed rows.
fn install(machine: &Machine, archive: &Path) -> Result<String> {
    installation::start_server(machine, "")?;
    installation::prepare_node(machine, machine, "server", archive)?;
    let records = archive.with_file_name("records");
    fs::create_dir(&records)?;
    fs::set_permissions(&records, fs::Permissions::from_mode(0o777))?;
    Ok(records.display().to_string())
}

/// Runs a server with a claim of 8Gi at `/data`, or with a `directory` of the host.
fn deploy(
    machine: &Machine,
    name: &str,
    server: &str,
    records: &str,
    directory: Option<&str>,
) -> Result<()> {
    let system = ["/usr", "/bin", "/lib", "/lib64", "/etc/passwd"]
        .into_iter()
        .filter(|it| Path::new(it).exists());
    let paths = system
        .map(|path| (path, path))
        .chain([(records, "/records")])
        .chain(directory.map(|it| (it, "/data")));
    let mut volumes: Vec<Value> = Vec::new();
    let mut mounts: Vec<Value> = Vec::new();
    for (index, (path, target)) in paths.enumerate() {
        let name = format!("host-{index}");
        let is_system = path == target;
        volumes.push(json!({"name": name, "hostPath": {"path": path}}));
        mounts.push(json!({"name": name, "mountPath": target, "readOnly": is_system}));
    }
    let mut claims = Vec::new();
    if directory.is_none() {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "8Gi"}}});
        claims.push(json!({"metadata": {"name": "data"}, "spec": spec}));
        mounts.push(json!({"name": "data", "mountPath": "/data"}));
    }
    let script = format!("while :; do ({server}) >>/records/{name}.log 2>&1; sleep 1; done");
    let container = json!({
        "name": "main", "image": TOOL, "command": ["/bin/sh", "-c", script], "volumeMounts": mounts,
        "env": [{"name": "PATH", "value": "/usr/sbin:/usr/bin"}],
    });
    // Critical pods are not evicted, so they keep writing while the disk is full.
    let pod = json!({
        "containers": [container], "volumes": volumes, "hostNetwork": true, "securityContext": {"runAsUser": 65534},
        "priorityClassName": "system-node-critical", "tolerations": [{"operator": "Exists"}],
    });
    let labels = json!({"app": name});
    let spec = json!({
        "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod},
        "volumeClaimTemplates": claims,
    });
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": spec});
    installation::apply(machine, &set.to_string())
}

/// Starts a client for each database, which inserts rows until the power is cut, and records the committed ones.
fn start_clients(machine: &Machine, records: &str) -> Result<()> {
    for Database {
        name,
        client,
        create,
        insert,
        ..
    } in &DATABASES
    {
        eventually_within(TIMEOUT, &format!("{name} runs"), || {
            machine.shell(&format!("{client} {create}"))
        })
        .with_context(|| log_ends(records))?;
        machine.shell(&format!(
            "(set +e; while :; do
                 id=$(date +%s%N); {client} {insert} && echo $id >>{records}/{name}.rows; sleep 0.5
             done) >/dev/null 2>&1 &"
        ))?;
    }
    Ok(())
}

/// Checks that a database commits rows again, and has all that it ever committed. Returns their number.
fn check_rows(machine: &Machine, records: &str, database: &Database) -> Result<usize> {
    let Database {
        name,
        client,
        select,
        ..
    } = database;
    let read = || fs::read_to_string(format!("{records}/{name}.rows")).unwrap_or_default();
    let before = read();
    let (committed, stored) = eventually_within(TIMEOUT, &format!("{name} commits a row"), || {
        let committed = read();
        ensure!(committed.len() > before.len());
        Ok((committed, machine.shell(&format!("{client} {select}"))?))
    })?;
    let stored: BTreeSet<&str> = stored.lines().collect();
    let lost: Vec<&str> = committed
        .lines()
        .filter(|id| !stored.contains(id))
        .collect();
    ensure!(lost.is_empty(), "{name} has lost {lost:?}");
    Ok(committed.lines().count())
}

/// Writes 4 MB, so that every other call makes the store begin a log segment and write a checkpoint. No write may fail.
fn write_to_api(machine: &Machine, round: usize) -> Result<()> {
    machine.shell("head -c 200000 /dev/zero | tr '\\0' x >/run/value")?;
    for number in 0..20 {
        let name = format!("configmap large-{round}-{number}");
        machine.orlop_ok(&format!("create {name} --from-file=/run/value"))?;
        machine.orlop_ok(&format!("delete {name} --wait=false"))?;
    }
    Ok(())
}

/// Lets the kernel replay the journal of each volume, and then checks it. Volumes have no `lost+found`.
fn check_file_systems(machine: &Machine) -> Result<()> {
    let report = machine.shell(&format!(
        "mkdir /run/check
         for file in $(find {}/server -maxdepth 5 -name 'pvc-*.ext4'); do
             mount -o loop,noinit_itable $file /run/check; umount /run/check; e2fsck -fn $file 2>&1 || true
         done",
        machine.disk
    ))?;
    let expected = [
        "e2fsck 1.",
        "Pass ",
        "/lost+found not found",
        "could be narrower",
        "could be shorter",
        ".ext4: ",
        "orlop-thin: ",
    ];
    let is_expected =
        |line: &str| line.is_empty() || expected.iter().any(|text| line.contains(text));
    let is_clean = report.lines().all(is_expected) && !report.contains("with errors");
    ensure!(
        is_clean && report.matches("Pass 5").count() == DATABASES.len(),
        "{report}"
    );
    Ok(())
}

fn free_mib(machine: &Machine) -> Result<u64> {
    Ok(machine
        .shell(&format!("df -m --output=avail {} | tail -1", machine.disk))?
        .parse()?)
}

fn log_ends(records: &str) -> String {
    let end = |database: &Database| {
        let log =
            fs::read_to_string(format!("{records}/{}.log", database.name)).unwrap_or_default();
        log.lines()
            .skip(log.lines().count().saturating_sub(10))
            .collect::<Vec<_>>()
            .join("\n")
    };
    DATABASES.each_ref().map(end).join("\n")
}
