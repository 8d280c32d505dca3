//! A server in a process of its own, to be killed: a test of this program, told where its files are.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use axum::Router;

const DIRECTORY: &str = "EINMAL_HTTP_KILL";

/// Where the server's files are; `None` in a run of tests, which has no server to be.
pub fn directory() -> Option<PathBuf> {
    std::env::var_os(DIRECTORY).map(PathBuf::from)
}

/// Serves until the process is killed.
pub async fn serve(router: Router) {
    let address = super::serve(router).await;
    println!("\nlistening at {address}");
    std::future::pending::<()>().await;
}

pub fn start(test: &str, directory: &Path) -> (Child, SocketAddr) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", test, "--nocapture"]).env(DIRECTORY, directory).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let address =
        lines.map_while(Result::ok).find_map(|line| line.strip_prefix("listening at ")?.parse().ok());
    (child, address.unwrap())
}
