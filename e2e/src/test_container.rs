//! Program of the test containers: a web server and small commands, for an image without a shell.

use std::io::{BufRead, BufReader, Read, Seek, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use e2e::raw_client::RawClient;
use nix::mount::{MsFlags, mount};
use nix::sys::signal::{SigSet, Signal};

const TOKEN_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
const CA_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    let mut arguments: Vec<String> = std::env::args().collect();
    let program = arguments.remove(0);
    if program.ends_with("tar") {
        arguments.insert(0, "tar".to_owned());
    }
    match steps(&arguments) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("tool: {error:#}");
            ExitCode::from(99)
        }
    }
}

/// Runs commands that are separated by `,` until one fails. Returns the status of the last one.
fn steps(arguments: &[String]) -> Result<u8> {
    for step in arguments.split(|word| word == ",") {
        let words: Vec<&str> = step.iter().map(String::as_str).collect();
        let code = run(&words)?;
        if code != 0 {
            return Ok(code);
        }
    }
    Ok(0)
}

fn run(words: &[&str]) -> Result<u8> {
    match words {
        ["echo", words @ ..] => println!("{}", words.join(" ")),
        ["warn", words @ ..] => eprintln!("{}", words.join(" ")),
        ["env", names @ ..] => {
            names
                .iter()
                .for_each(|name| println!("{name}={}", std::env::var(name).unwrap_or_default()));
        }
        ["cat", paths @ ..] => {
            for path in paths {
                print!(
                    "{}",
                    std::fs::read_to_string(path).with_context(|| format!("reading {path}"))?
                );
            }
        }
        ["write", path, words @ ..] => std::fs::write(path, words.join(" "))?,
        ["fill", path, mebibytes] => {
            let mut zeros = std::io::repeat(0).take(mebibytes.parse::<u64>()? << 20);
            // A full disk is no reason to exit.
            if let Err(error) = std::io::copy(&mut zeros, &mut std::fs::File::create(path)?) {
                println!("{error}");
            }
        }
        ["truncate", path, mebibytes] => {
            std::fs::File::create(path)?.set_len(mebibytes.parse::<u64>()? << 20)?
        }
        ["exhaust", path] => println!("{}", exhaust(path)? >> 20),
        ["has", path] => return Ok(u8::from(!std::path::Path::new(path).exists())),
        ["await", path] => {
            // The test that waits for this container has the timeout.
            while !std::fs::metadata(path).is_ok_and(|file| file.len() > 0) {
                std::thread::sleep(Duration::from_millis(50));
            }
        }
        ["remove", path] => std::fs::remove_file(path)?,
        ["bind", source, target] => {
            std::fs::create_dir_all(target)?;
            mount(
                Some(*source),
                *target,
                None::<&str>,
                MsFlags::MS_BIND,
                None::<&str>,
            )?;
        }
        ["maps"] => print!("{}", std::fs::read_to_string("/proc/self/maps")?),
        ["exit", code] => return Ok(code.parse()?),
        ["sleep", seconds] => std::thread::sleep(Duration::from_secs_f64(seconds.parse()?)),
        ["await-sigterm"] => await_sigterm()?,
        ["count", until] => {
            for number in 1..=until.parse::<u64>()? {
                println!("line {number}");
            }
        }
        ["upper"] => {
            for line in std::io::stdin().lock().lines() {
                println!("{}", line?.to_uppercase());
            }
        }
        ["resolve", name] => println!("{}", resolve(name)?.join(" ")),
        ["send", address, text] => {
            UdpSocket::bind("0.0.0.0:0")?.send_to(text.as_bytes(), address)?;
        }
        ["connect", address, seconds] => {
            return Ok(u8::from(!can_connect(address, seconds.parse()?)?));
        }
        ["fetch", url] => print!("{}", fetch(url)?),
        ["api", host, path] => {
            let api = RawClient::new(host, 443, &std::fs::read(CA_FILE)?, None)?;
            let response = api
                .with_token(std::fs::read_to_string(TOKEN_FILE)?.trim())
                .get(path)?;
            println!("{} {}", response.status, response.text());
        }
        ["tar", "cf", "-", path] => pack(path)?,
        ["tar", "-xmf" | "xmf" | "-xf" | "xf", "-", "-C", folder] => {
            tar::Archive::new(std::io::stdin().lock()).unpack(folder)?;
        }
        ["serve"] => serve("0.0.0.0", 8080)?,
        ["serve", port] => serve("0.0.0.0", port.parse()?)?,
        ["serve", port, address] => serve(address, port.parse()?)?,
        other => bail!("unknown command {other:?}"),
    }
    Ok(0)
}

fn await_sigterm() -> Result<()> {
    let terminate = SigSet::from_iter([Signal::SIGTERM]);
    terminate.thread_block()?;
    println!("waiting for SIGTERM");
    terminate.wait()?;
    Ok(())
}

/// Returns the addresses of a name, sorted.
fn resolve(name: &str) -> Result<Vec<String>> {
    let mut found: Vec<String> = (name, 0)
        .to_socket_addrs()?
        .map(|one| one.ip().to_string())
        .collect();
    found.sort();
    found.dedup();
    Ok(found)
}

fn can_connect(address: &str, seconds: u64) -> Result<bool> {
    let address = address
        .to_socket_addrs()?
        .next()
        .with_context(|| format!("{address} has no address"))?;
    Ok(TcpStream::connect_timeout(&address, Duration::from_secs(seconds)).is_ok())
}

/// Writes to a file until there is no space left, at most 1 GiB. Returns the number of bytes.
fn exhaust(path: &str) -> Result<u64> {
    let mut file = std::fs::File::create(path)?;
    match std::io::copy(&mut std::io::repeat(1).take(1 << 30), &mut file) {
        Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
            Ok(file.stream_position()?)
        }
        other => bail!("{path} did not become full: {other:?}"),
    }
}

/// Writes a tar archive of a file or folder to standard output.
fn pack(path: &str) -> Result<()> {
    let mut archive = tar::Builder::new(std::io::stdout().lock());
    let name = path.trim_start_matches('/');
    let metadata = std::fs::metadata(path).with_context(|| format!("reading {path}"))?;
    if metadata.is_dir() {
        archive.append_dir_all(name, path)?;
    } else {
        archive.append_path_with_name(path, name)?;
    }
    Ok(archive.into_inner()?.flush()?)
}

/// Fetches `http://HOST[:PORT]/PATH` and returns the body.
fn fetch(url: &str) -> Result<String> {
    let rest = url.strip_prefix("http://").context("not an http URL")?;
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let host = if host.contains(':') {
        host.to_owned()
    } else {
        format!("{host}:80")
    };
    let address = host
        .to_socket_addrs()?
        .next()
        .with_context(|| format!("{host} has no address"))?;
    let mut stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
        .with_context(|| format!("connecting to {address}"))?;
    stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    write!(
        stream,
        "GET /{path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n"
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (_, body) = response
        .split_once("\r\n\r\n")
        .ok_or_else(|| anyhow!("incomplete response"))?;
    Ok(body.to_owned())
}

/// Web server that responds with the pod's name and the client's IP address. `/healthy` returns 503 while the file
/// `/tmp/sick` exists.
fn serve(address: &str, port: u16) -> Result<()> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")?
        .trim()
        .to_owned();
    let listener = TcpListener::bind((address, port))?;
    println!("{name} listens on {port}");
    for stream in listener.incoming() {
        let name = name.clone();
        // Errors mean that the client has disconnected.
        std::thread::spawn(move || stream.map(|stream| respond(stream, &name)));
    }
    Ok(())
}

fn respond(mut stream: TcpStream, name: &str) -> Result<()> {
    let mut request = BufReader::new(stream.try_clone()?);
    let mut request_line = String::new();
    request.read_line(&mut request_line)?;
    let mut line = String::new();
    while request.read_line(&mut line)? > 2 {
        line.clear();
    }
    let sick = request_line.contains("/healthy") && std::path::Path::new("/tmp/sick").exists();
    let status = if sick {
        "503 Service Unavailable"
    } else {
        "200 OK"
    };
    let body = format!("{name} {}\n", stream.peer_addr()?.ip());
    write!(
        stream,
        "HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    )?;
    Ok(())
}
