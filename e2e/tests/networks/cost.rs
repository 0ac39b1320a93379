//! Throughput, CPU time and memory of the WireGuard process, compared with the latest wireguard-go on the same hosts.

use std::fmt;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use e2e::lab::Lab;
use e2e::netns;
use e2e::wait::eventually;
use preconditions::timeouts::default_timeout;

use super::cluster::Plan;
use super::traffic::{self, PORT};

/// Environment variable with the path of wireguard-go.
const VARIABLE: &str = "ORLOP_TEST_WIREGUARD_GO";
const MAX_IDLE_MEGABYTES: f64 = 15.0;
/// Number of transfers of 1 GB through each tunnel.
const ROUNDS: usize = 5;
/// Unit of the times in `/proc/PID/stat`.
const TICKS_PER_SECOND: f64 = 100.0;
/// Host, address in the tunnel, private key and public key for wireguard-go. The keys are those of RFC 7748, 6.1.
const ENDS: [[&str; 4]; 2] = [
    [
        "a",
        "192.0.2.1",
        "77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a",
        "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a",
    ],
    [
        "b",
        "192.0.2.2",
        "5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb",
        "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f",
    ],
];

/// Tunnel between the hosts `a` and `b`.
struct Tunnel {
    name: &'static str,
    /// Address of `a` in it.
    address: IpAddr,
    /// Directories in `/proc` of the processes at both ends.
    processes: [PathBuf; 2],
}

/// Figures of one transfer of 1 GB, or their medians.
struct Transfer {
    /// CPU time of the processes at both ends.
    cpu_seconds: f64,
    gigabits_per_second: f64,
}

pub fn compare() -> Result<()> {
    let program =
        std::env::var(VARIABLE).with_context(|| format!("{VARIABLE} must name wireguard-go"))?;
    Plan::new("a=public b=public", &["b"]).run(|cluster| {
        let lab = &cluster.lab;
        let address = cluster.status()?.hosts[0].addresses[0]
            .to_string()
            .parse()?;
        let processes = [lab.wireguard_process("a")?, lab.wireguard_process("b")?];
        std::thread::sleep(Duration::from_secs(10));
        let memory = megabytes(&processes[1])?;
        let tunnels = [
            Tunnel {
                name: "orlop",
                address,
                processes,
            },
            wireguard_go(lab, &program)?,
        ];

        let mut transfers = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (tunnel, transfers) in tunnels.iter().zip(&mut transfers) {
                transfers.push(tunnel.transfer(lab)?);
            }
        }

        let [own, other] = transfers.map(|transfers| Transfer::median(&transfers));
        let comparison = format!("{own}; wireguard-go: {other}");
        eprintln!("medians: {comparison}. Idle: {memory:.1} MB");
        ensure!(
            own.cpu_seconds <= other.cpu_seconds,
            "too much CPU time: {comparison}"
        );
        ensure!(
            own.gigabits_per_second >= other.gigabits_per_second,
            "too slow: {comparison}"
        );
        ensure!(
            memory <= MAX_IDLE_MEGABYTES,
            "the idle process has {memory:.1} MB"
        );
        Ok(())
    })
}

// === impl Transfer ===

impl Transfer {
    fn median(transfers: &[Transfer]) -> Transfer {
        let median = |figure: fn(&Transfer) -> f64| {
            let mut values: Vec<f64> = transfers.iter().map(figure).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        };
        Transfer {
            cpu_seconds: median(|transfer| transfer.cpu_seconds),
            gigabits_per_second: median(|transfer| transfer.gigabits_per_second),
        }
    }
}

impl fmt::Display for Transfer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:.2} s of CPU time per GB, {:.2} Gbit/s",
            self.cpu_seconds, self.gigabits_per_second
        )
    }
}

// === impl Tunnel ===

impl Tunnel {
    /// Sends 1 GB by TCP from `b` to `a`.
    fn transfer(&self, lab: &Lab) -> Result<Transfer> {
        let address = self.address;
        let listener = netns::within(&lab.netns("a")?, move || {
            Ok(TcpListener::bind((address, PORT))?)
        })?;
        let mut sender = traffic::connect(&lab.netns("b")?, address, default_timeout())?;
        let (mut receiver, _) = listener.accept()?;
        receiver.set_read_timeout(Some(default_timeout()))?;
        let before = self.cpu_seconds()?;
        let started = Instant::now();
        let mut megabyte = vec![0; 1_000_000];
        let zeros = megabyte.clone();
        let sending =
            std::thread::spawn(move || (0..1000).try_for_each(|_| sender.write_all(&zeros)));
        (0..1000).try_for_each(|_| receiver.read_exact(&mut megabyte))?;
        sending
            .join()
            .map_err(|_| anyhow!("the sender has panicked"))??;

        let gigabits_per_second = 8.0 / started.elapsed().as_secs_f64();
        let transfer = Transfer {
            cpu_seconds: self.cpu_seconds()? - before,
            gigabits_per_second,
        };
        eprintln!("{}: {transfer}", self.name);
        Ok(transfer)
    }

    fn cpu_seconds(&self) -> Result<f64> {
        let mut ticks = 0.0;
        for process in &self.processes {
            let stat = std::fs::read_to_string(process.join("stat"))?;
            // The fields utime and stime.
            for field in stat
                .rsplit(") ")
                .next()
                .unwrap_or_default()
                .split(' ')
                .skip(11)
                .take(2)
            {
                ticks += field.parse::<f64>()?;
            }
        }
        Ok(ticks / TICKS_PER_SECOND)
    }
}

fn wireguard_go(lab: &Lab, program: &str) -> Result<Tunnel> {
    let start = |[host, address, private_key, _]: [&str; 4],
                 [peer, peer_address, _, public_key]: [&str; 4]| {
        lab.command(&[
            "start",
            host,
            "wireguard-go",
            program,
            "--foreground",
            "wg0",
        ])?;
        let socket = lab.init(host)?.join("root/run/wireguard/wg0.sock");
        let mut control = eventually("wireguard-go listens", || Ok(UnixStream::connect(&socket)?))?;
        let endpoint = lab.location(peer)?.public.context("no IPv4 address")?;
        write!(
            control,
            "set=1\nprivate_key={private_key}\nlisten_port=51820\npublic_key={public_key}\n\
             endpoint={endpoint}:51820\nallowed_ip={peer_address}/32\n\n"
        )?;
        let mut response = [0; 8];
        control.read_exact(&mut response)?;
        ensure!(
            &response == b"errno=0\n",
            "wireguard-go: {}",
            String::from_utf8_lossy(&response)
        );
        lab.run(
            host,
            &format!("ip addr add {address}/30 dev wg0; ip link set wg0 up"),
        )?;
        let pid = lab.run(host, "cat \"$LAB_DIR/$(hostname)/wireguard-go.pid\"")?;
        Ok(lab.init(host)?.join("root/proc").join(pid.trim()))
    };
    let processes = [start(ENDS[0], ENDS[1])?, start(ENDS[1], ENDS[0])?];
    Ok(Tunnel {
        name: "wireguard-go",
        address: ENDS[0][1].parse()?,
        processes,
    })
}

/// Returns the proportional set size of a process: it shares the pages of its executable with the agent.
fn megabytes(process: &Path) -> Result<f64> {
    let sizes = std::fs::read_to_string(process.join("smaps_rollup"))?;
    let size = sizes
        .lines()
        .find_map(|line| line.strip_prefix("Pss:")?.strip_suffix("kB"));
    Ok(size.context("no Pss")?.trim().parse::<f64>()? * 1024.0 / 1e6)
}
