//! Certificates for a server with mutual TLS and for its client, which a test can renew.

use std::fs;
use std::io::{Error, Result};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

/// The names of the trusted root, the certificate and the key, as in a Kubernetes secret.
const NAMES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];

/// A change after which a client with its previous files can't connect.
#[derive(Clone, Copy, Debug)]
pub enum Renewal {
    /// The server's certificate has a new root.
    Root,
    /// The server accepts only a new client certificate.
    Client,
}

/// The files of a server on 127.0.0.1, and those of its client. The client's files are replaced as Kubernetes does it,
/// by swapping a symbolic link.
#[derive(Debug)]
pub struct Certificates {
    folder: TempDir,
    /// The generation of the server's certificate and its root.
    server: u32,
    /// The generation of the client's certificate and its root.
    client: u32,
}

impl Certificates {
    /// Creates the first generation.
    ///
    /// # Errors
    /// If `openssl` fails.
    pub fn new() -> Result<Self> {
        // A server may run as another user.
        let folder = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o755)).tempdir()?;
        let certificates = Self { folder, server: 0, client: 0 };
        certificates.issue("server-0")?;
        certificates.issue("client-0")?;
        certificates.install()?;
        for name in NAMES {
            symlink(format!("..data/{name}"), certificates.path(name))?;
        }
        Ok(certificates)
    }

    /// Returns the paths of the client's trusted root, certificate and key.
    #[must_use]
    pub fn client_files(&self) -> [String; 3] {
        NAMES.map(|name| self.path(name).display().to_string())
    }

    /// Returns the paths of the server's trusted root, certificate and key.
    #[must_use]
    pub fn server_files(&self) -> [String; 3] {
        NAMES.map(|name| self.path(&format!("server-{name}")).display().to_string())
    }

    /// Replaces the files of both sides. The server must then read its files again.
    ///
    /// # Errors
    /// If `openssl` fails.
    pub fn renew(&mut self, renewal: Renewal) -> Result<()> {
        let (side, generation) = match renewal {
            Renewal::Root => ("server", &mut self.server),
            Renewal::Client => ("client", &mut self.client),
        };
        *generation += 1;
        let name = format!("{side}-{generation}");
        self.issue(&name)?;
        self.install()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Creates the root `NAME-root.crt`, and the certificate `NAME.crt` that it has signed.
    fn issue(&self, name: &str) -> Result<()> {
        let root = format!("{name}-root");
        self.openssl(&root, "")?;
        let extensions = "-addext basicConstraints=critical,CA:FALSE -addext subjectAltName=IP:127.0.0.1";
        self.openssl(name, &format!("-CA {root}.crt -CAkey {root}.key {extensions}"))
    }

    fn openssl(&self, name: &str, arguments: &str) -> Result<()> {
        let arguments = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -noenc -days 2 -subj /CN={name} \
             -keyout {name}.key -out {name}.crt {arguments}"
        );
        let mut command = Command::new("openssl");
        command.args(arguments.split_whitespace()).current_dir(self.folder.path()).stdin(Stdio::null());
        let output = command.output()?;
        if output.status.success() {
            return Ok(());
        }
        Err(Error::other(format!("openssl failed: {}", String::from_utf8_lossy(&output.stderr))))
    }

    fn install(&self) -> Result<()> {
        let server = format!("server-{}", self.server);
        let client = format!("client-{}", self.client);
        let data = format!("..{server}-{client}");
        fs::create_dir(self.path(&data))?;
        self.copy(&server, &client, "server-")?;
        self.copy(&client, &server, &format!("{data}/"))?;
        symlink(&data, self.path("..next"))?;
        fs::rename(self.path("..next"), self.path("..data"))
    }

    /// Copies the certificate and the key of `own`, and the root of `peer`, to the names that begin with `prefix`.
    fn copy(&self, own: &str, peer: &str, prefix: &str) -> Result<()> {
        let sources = [format!("{peer}-root.crt"), format!("{own}.crt"), format!("{own}.key")];
        for (source, name) in sources.iter().zip(NAMES) {
            fs::copy(self.path(source), self.path(&format!("{prefix}{name}")))?;
        }
        Ok(())
    }
}
