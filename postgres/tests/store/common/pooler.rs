//! A dedicated PgBouncer for one test.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use einmal_services::postgres::Cluster;
use einmal_services::{Service, Url, address_or_skip, free_port, skip, which};
use tempfile::TempDir;

use super::connect;

const CONFIG_FILE: &str = "pgbouncer.ini";

/// A PgBouncer that by default runs in `transaction` mode with two server connections.
pub(crate) struct Pooler {
    process: Child,
    pub(crate) address: String,
    dir: TempDir,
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
        Self::start_for(&address_or_skip(Service::Postgres, test)?, test, extra_settings).await
    }

    /// Like [`start`](Self::start), in front of the server with this address.
    pub(crate) async fn start_for(server: &str, test: &str, extra_settings: &str) -> Option<Self> {
        if which("pgbouncer").is_none() {
            skip(test, "pgbouncer", ": install it");
            return None;
        }
        let url = Url::parse(server).unwrap();
        let user = url.user.clone().unwrap_or_default();
        let port = free_port().unwrap();
        let login = |name: &str, value: Option<String>| {
            value.map_or(String::new(), |value| format!(" {name}={value}"))
        };
        let settings = format!(
            "[databases]\n* = host={} port={}{}{}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             admin_users = {user}\npool_mode = transaction\ndefault_pool_size = 2\n{extra_settings}\n",
            url.host,
            url.port.unwrap_or(5432),
            login("user", url.user.clone()),
            login("password", url.password.clone()),
        );
        let dir = TempDir::new().unwrap();
        let file = dir.path().join(CONFIG_FILE);
        fs::write(&file, settings).unwrap();
        // PgBouncer refuses to run as root.
        let root = fs::metadata("/proc/self").is_ok_and(|own| std::os::unix::fs::MetadataExt::uid(&own) == 0);
        let mut command = Command::new("pgbouncer");
        if root {
            command.args(["-u", "nobody"]);
        }
        let process = command.arg(&file).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let database = url.path.unwrap_or_else(|| user.clone());
        let address = format!("postgres://{user}@127.0.0.1:{port}/{database}");
        while tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Some(Self { process, address, dir })
    }

    /// Moves from one server to another, while the clients' connections stay open.
    pub(crate) async fn move_between(&self, from: &Cluster, to: &Cluster) {
        let file = self.dir.path().join(CONFIG_FILE);
        let [from, to] = [from, to].map(|cluster| format!(" port={}", cluster.port()));
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(&from, &to)).unwrap();
        let console = connect(&format!("{}/pgbouncer", self.address.rsplit_once('/').unwrap().0)).await;
        for command in ["RELOAD", "WAIT_CLOSE"] {
            console.batch_execute(command).await.unwrap();
        }
    }
}
