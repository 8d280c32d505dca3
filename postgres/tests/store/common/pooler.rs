//! A dedicated PgBouncer for one test.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use einmal_services::{Service, Url, address_or_skip, free_port, skip, which};
use tempfile::TempDir;

/// A PgBouncer that by default runs in `transaction` mode with two server connections.
pub(crate) struct Pooler {
    process: Child,
    pub(crate) address: String,
    _dir: TempDir,
}

impl Drop for Pooler {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Pooler {
    /// Starts PgBouncer with the additional settings in `extra_settings`. Returns `None` after the test was recorded as
    /// skipped.
    pub(crate) async fn start(test: &str, extra_settings: &str) -> Option<Self> {
        let server = address_or_skip(Service::Postgres, test)?;
        if which("pgbouncer").is_none() {
            skip(test, "pgbouncer", ": install it");
            return None;
        }
        let url = Url::parse(&server).unwrap();
        let port = free_port().unwrap();
        let login = |name: &str, value: Option<String>| {
            value.map_or(String::new(), |value| format!(" {name}={value}"))
        };
        let settings = format!(
            "[databases]\n* = host={} port={}{}{}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\ndefault_pool_size = 2\n{extra_settings}\n",
            url.host,
            url.port.unwrap_or(5432),
            login("user", url.user.clone()),
            login("password", url.password.clone()),
        );
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("pgbouncer.ini");
        fs::write(&file, settings).unwrap();
        // PgBouncer refuses to run as root.
        let root = fs::metadata("/proc/self").is_ok_and(|own| std::os::unix::fs::MetadataExt::uid(&own) == 0);
        let mut command = Command::new("pgbouncer");
        if root {
            command.args(["-u", "nobody"]);
        }
        let process = command.arg(&file).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let user = url.user.unwrap_or_default();
        let database = url.path.unwrap_or_else(|| user.clone());
        let address = format!("postgres://{user}@127.0.0.1:{port}/{database}");
        while tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Some(Self { process, address, _dir: dir })
    }
}
