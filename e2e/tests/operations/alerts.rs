//! A receiver that `orlop alerts add` has set up learns of a failed Job, a dead server without a node, and a lost quorum.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::lab;
use e2e::machine::Machine;
use preconditions::timeouts::scaled;
use serde_json::Value;

use super::installation::{self, on_machines};
use super::status::fail_job;

/// Time for the next message. Problems are listed every 30 seconds.
const TIMEOUT: Duration = Duration::from_secs(150);

pub fn failures() -> Result<()> {
    on_machines(|machines: &mut [Machine; 3], image| {
        installation::install_servers(machines, "--disable-agent")?;
        let [first, second, third] = machines;
        installation::install_agent(first, first, image)?;
        let (url, messages) = start_receiver()?;

        ensure!(
            !first
                .orlop("alerts add webhook http://127.0.0.1:1/")?
                .status
                .success()
        );
        ensure!(
            !first
                .orlop("get secret orlop-alerts -n kube-system")?
                .status
                .success(),
            "the receiver was kept"
        );
        first.orlop_ok(&format!("alerts add webhook {url}"))?;
        ensure!(messages.try_recv()?["status"] == "test");

        // The next message is about the server, so the Job has sent none.
        fail_job(first, "nightly")?;
        first.orlop_ok("alerts silence job/nightly --for 1h")?;
        first.orlop_ok(
            r#"patch secret orlop-alerts -n kube-system -p '{"stringData": {"delay-seconds": "20"}}'"#,
        )?;
        third.cut_power()?;
        expect(&messages, "firing", &third.name)?;

        first.orlop_ok("alerts silence job/nightly --for 0")?;
        expect(&messages, "firing", "nightly")?;

        second.cut_power()?;
        expect(&messages, "firing", "servers")?;
        second.boot()?;
        second.start("server", "--disable-agent")?;
        expect(&messages, "resolved", "servers")?;

        first.orlop_ok("alerts remove webhook")?;
        ensure!(
            !first.orlop("alerts test")?.status.success(),
            "the receiver still exists"
        );
        Ok(())
    })
}

/// Checks the status of the next message, and the name of its root cause.
fn expect(messages: &Receiver<Value>, status: &str, name: &str) -> Result<()> {
    let message = messages
        .recv_timeout(scaled(TIMEOUT))
        .with_context(|| format!("no message about {name}"))?;
    ensure!(
        message["status"] == status && message["object"]["name"] == name,
        "not {status} for {name}: {message}"
    );
    Ok(())
}

/// Returns the URL of a new receiver on the machines' network, and its messages.
fn start_receiver() -> Result<(String, Receiver<Value>)> {
    let listener = TcpListener::bind((lab::lan_address(254), 0))?;
    let url = format!("http://{}/", listener.local_addr()?);
    let (sender, messages) = mpsc::channel();

    thread::spawn(move || -> Result<()> {
        loop {
            let (mut stream, _) = listener.accept()?;
            sender.send(read_body(&stream)?)?;
            stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")?;
        }
    });
    Ok((url, messages))
}

fn read_body(stream: &TcpStream) -> Result<Value> {
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    let mut length = 0;
    while reader.read_line(&mut line)? > 2 {
        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse()?;
        }
        line.clear();
    }
    Ok(serde_json::from_reader(reader.take(length))?)
}
