//! Finds a local Docker daemon, and starts and removes the services' containers.
//!
//! Pinging the daemon and removing a container are plain HTTP requests. Starting a container needs testcontainers
//! with its 200 crates, so that is a separate program, which is built only if a daemon responds.

use std::env;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use einmal_services::Service;
use serde::Deserialize;

use crate::command::cargo;

const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The address of a Docker daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Daemon {
    Socket(PathBuf),
    Port(String),
}

impl Daemon {
    /// Returns the address in the format of `DOCKER_HOST`.
    fn host(&self) -> String {
        match self {
            Self::Socket(path) => format!("unix://{}", path.display()),
            Self::Port(address) => format!("tcp://{address}"),
        }
    }

    fn call(&self, method: &str, path: &str) -> Result<(u16, String)> {
        // With HTTP/1.0 the response is not chunked, and ends when the connection closes.
        let request = format!("{method} {path} HTTP/1.0\r\nHost: docker\r\n\r\n");
        let mut response = String::new();
        match self {
            Self::Socket(path) => {
                let mut stream = UnixStream::connect(path)?;
                stream.set_read_timeout(Some(READ_TIMEOUT))?;
                stream.write_all(request.as_bytes())?;
                stream.read_to_string(&mut response)?;
            }
            Self::Port(address) => {
                let mut stream = TcpStream::connect(address)?;
                stream.set_read_timeout(Some(READ_TIMEOUT))?;
                stream.write_all(request.as_bytes())?;
                stream.read_to_string(&mut response)?;
            }
        }
        parse(&response)
    }
}

fn parse(response: &str) -> Result<(u16, String)> {
    let (head, body) = response.split_once("\r\n\r\n").context("the Docker daemon's response is not HTTP")?;
    let status = head.split_whitespace().nth(1).and_then(|status| status.parse().ok());
    Ok((status.context("the Docker daemon's response has no status")?, body.to_owned()))
}

/// Returns the address in `DOCKER_HOST`, or else Docker's usual sockets. Only a local daemon is usable, because the
/// containers listen on the loopback interface.
fn candidates() -> Vec<Daemon> {
    match env::var("DOCKER_HOST") {
        Ok(host) if !host.is_empty() => parse_docker_host(&host).into_iter().collect(),
        _ => {
            let mut sockets = vec![PathBuf::from("/var/run/docker.sock")];
            if let Some(home) = env::var_os("HOME") {
                sockets.push(Path::new(&home).join(".docker/run/docker.sock"));
            }
            if let Some(runtime) = env::var_os("XDG_RUNTIME_DIR") {
                sockets.push(Path::new(&runtime).join("docker.sock"));
            }
            sockets.into_iter().map(Daemon::Socket).collect()
        }
    }
}

fn parse_docker_host(host: &str) -> Option<Daemon> {
    if let Some(path) = host.strip_prefix("unix://") {
        return Some(Daemon::Socket(PathBuf::from(path)));
    }
    let address = host.strip_prefix("tcp://").or_else(|| host.strip_prefix("http://"))?.trim_end_matches('/');
    let local = ["127.0.0.1:", "localhost:", "[::1]:"].iter().any(|start| address.starts_with(start));
    local.then(|| Daemon::Port(address.to_owned()))
}

/// Returns the first daemon that responds.
pub(super) fn find() -> Option<Daemon> {
    candidates()
        .into_iter()
        .find(|daemon| daemon.call("GET", "/_ping").is_ok_and(|(status, _)| status == 200))
}

/// Starts a container for each service, and returns the IDs of the running containers. A failed pull or start is
/// reported as a failure, and never treated as if Docker were missing.
pub(super) fn start(
    root: &Path,
    daemon: &Daemon,
    dir: &Path,
    ports: &[(Service, u16)],
) -> Result<Vec<(Service, String)>> {
    eprintln!("starting containers; images that are missing are pulled");
    let output = cargo(root)
        .args(["run", "--quiet", "--package", "einmal-services", "--features", "docker"])
        .args(["--bin", "docker-services", "--", &label(dir)])
        .args(ports.iter().map(|(service, port)| format!("{service}={port}")))
        .env("DOCKER_HOST", daemon.host())
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context("could not start cargo")?;
    // The exit code only says that some container failed. The output lists the containers that started.
    Ok(ids(&String::from_utf8_lossy(&output.stdout)))
}

fn ids(lines: &str) -> Vec<(Service, String)> {
    lines
        .lines()
        .filter_map(|line| {
            let (name, id) = line.split_once(' ')?;
            Some((name.parse().ok()?, id.trim().to_owned()))
        })
        .collect()
}

/// Returns the label of this run's containers: the name of the data directory, which is unique to the run.
fn label(dir: &Path) -> String {
    dir.file_name().unwrap_or(dir.as_os_str()).to_string_lossy().into_owned()
}

#[derive(Deserialize)]
struct ListedContainer {
    #[serde(rename = "Id")]
    id: String,
}

/// Removes a container, and all containers of the same run that are not in `keep`.
pub(super) fn remove(id: Option<&str>, dir: Option<&Path>, keep: &[String]) -> Result<()> {
    let Some(daemon) = find() else {
        // An error here would block every later task, and containers do not run without their daemon anyway.
        let label = dir.map(label).unwrap_or_default();
        eprintln!(
            "warning: no Docker daemon responds; it may still have containers with the label einmal.services={label}"
        );
        return Ok(());
    };
    let mut ids: Vec<_> = id.map(str::to_owned).into_iter().collect();
    if let Some(dir) = dir {
        let filter = format!("{{\"label\":[\"einmal.services={}\"]}}", label(dir));
        let (status, body) =
            daemon.call("GET", &format!("/containers/json?all=1&filters={}", encode(&filter)))?;
        if status != 200 {
            bail!("Docker failed to list its containers: status {status}");
        }
        let listed: Vec<ListedContainer> =
            serde_json::from_str(&body).context("cannot read the list of containers")?;
        ids.extend(listed.into_iter().map(|listed| listed.id).filter(|id| !keep.contains(id)));
    }
    ids.sort();
    ids.dedup();
    for id in ids {
        // `v=1` also removes the container's volumes.
        let (status, body) = daemon.call("DELETE", &format!("/containers/{id}?force=1&v=1"))?;
        if !matches!(status, 204 | 404) {
            bail!("Docker failed to remove container {id}: status {status} {}", body.trim());
        }
    }
    Ok(())
}

fn encode(text: &str) -> String {
    text.bytes()
        .map(|byte| match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' => char::from(byte).to_string(),
            _ => format!("%{byte:02X}"),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::thread;

    use super::*;

    #[test]
    fn remote_docker_host_is_ignored() {
        assert_eq!(parse_docker_host("unix:///a/b"), Some(Daemon::Socket(PathBuf::from("/a/b"))));
        assert_eq!(
            parse_docker_host("tcp://127.0.0.1:2375/"),
            Some(Daemon::Port("127.0.0.1:2375".to_owned()))
        );
        assert_eq!(parse_docker_host("tcp://docker.example:2375"), None);
        assert_eq!(parse_docker_host("ssh://me@host"), None);
    }

    #[test]
    fn request_over_a_unix_socket_returns_status_and_body() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("docker.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let server = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                stream.read_exact(&mut byte).unwrap();
                request.extend(byte);
            }
            stream.write_all(b"HTTP/1.0 200 OK\r\nApi-Version: 1.50\r\n\r\nOK").unwrap();
            String::from_utf8(request).unwrap()
        });
        let response = Daemon::Socket(path).call("GET", "/_ping").unwrap();
        assert_eq!(response, (200, "OK".to_owned()));
        assert!(server.join().unwrap().starts_with("GET /_ping HTTP/1.0\r\n"));
        parse("garbage").unwrap_err();
    }

    #[test]
    fn container_ids_are_parsed_and_other_lines_ignored() {
        let lines = "kafka abc\nnoise\nmysql def\nredis  0123\n";
        let expected = vec![(Service::Kafka, "abc".to_owned()), (Service::Redis, "0123".to_owned())];
        assert_eq!(ids(lines), expected);
    }

    #[test]
    fn filter_is_percent_encoded() {
        assert_eq!(encode("{\"a\":[1]}"), "%7B%22a%22%3A%5B1%5D%7D");
    }
}
