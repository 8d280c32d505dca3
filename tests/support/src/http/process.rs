//! Runs a server in a child process that a test can kill. The child is this test binary, running one named test.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use axum::Router;

const DIRECTORY: &str = "EINMAL_HTTP_KILL";

/// Returns the data directory if this is the child process, or `None` in a normal test run.
pub fn directory() -> Option<PathBuf> {
    std::env::var_os(DIRECTORY).map(PathBuf::from)
}

/// Serves until the process is killed.
pub async fn serve(router: Router) {
    let address = super::serve(router).await;
    println!("\nlistening at {address}");
    std::future::pending::<()>().await;
}

/// Starts the test named `test` in a child process, and waits for the address that it prints.
pub fn start(test: &str, directory: &Path) -> (Child, SocketAddr) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--ignored", "--exact", test, "--nocapture"])
        .env(DIRECTORY, directory)
        .stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let address =
        lines.map_while(Result::ok).find_map(|line| line.strip_prefix("listening at ")?.parse().ok());
    (child, address.unwrap())
}
