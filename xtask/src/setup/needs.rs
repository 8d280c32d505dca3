//! Lists everything that the tests need besides Rust, and where to get it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

use einmal_services::rabbitmq::{Release, V4_PACKAGE};
use einmal_services::redis::Flavour;
use einmal_services::{mongodb, nats, which};

use crate::command::succeeds;
use crate::services::{ALL_JARS, Jars, missing_packages};
use crate::test::NEEDED_SERVICES;
use crate::test::runner::{NEXTEST, nextest};

/// A missing requirement of the tests.
#[derive(Clone, Debug)]
pub(super) struct Need {
    /// The name that a skipped test reports, and that exempts the requirement in `EINMAL_ALLOW_SKIP`.
    pub(super) name: &'static str,
    pub(super) source: Source,
    /// Whether all tests can run without this requirement.
    pub(super) is_optional: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Source {
    Debian(&'static str),
    /// A package, and the folder to install it into.
    CondaForge(&'static str, PathBuf),
    Maven(Jars),
}

impl Source {
    pub(super) fn is_available(&self) -> bool {
        match self {
            Self::Debian(_) => which("apt-get").is_some(),
            Self::CondaForge(..) => which("micromamba").is_some(),
            Self::Maven(_) => which("mvn").or_else(|| which("apt-get")).is_some(),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Debian(package) => write!(f, "with apt-get: {package}"),
            Self::CondaForge(package, folder) => {
                write!(f, "with micromamba, into {}: {package}", folder.display())
            }
            Self::Maven(jars) => {
                write!(f, "with Maven, into its local repository: {} {}", jars.name, jars.version)
            }
        }
    }
}

/// Each row has the name of a requirement, a program that the build or a test starts, and its Debian package.
const PROGRAMS: &[(&str, &str, &str)] = &[
    ("c++", "c++", "build-essential"),
    ("make", "make", "build-essential"),
    ("pkg-config", "pkg-config", "pkg-config"),
    ("openssl", "openssl", "openssl"),
    ("curl", "curl", "curl"),
    ("pgbouncer", "pgbouncer", "pgbouncer"),
    ("mariadb", "mariadbd", "mariadb-server-core"),
    ("mosquitto", "mosquitto", "mosquitto"),
    ("mosquitto", "mosquitto_pub", "mosquitto-clients"),
    ("chromium", "chromium", "chromium"),
    ("chromium", "chromedriver", "chromium-driver"),
    ("faketime", "faketime", "faketime"),
    ("promtool", "promtool", "prometheus"),
    ("script", "script", "bsdutils"),
    ("loop-devices", "mkfs.ext4", "e2fsprogs"),
    ("loop-devices", "losetup", "mount"),
];

/// Libraries that librdkafka links, as pkg-config names them, and the Debian packages of their headers.
const LIBRARIES: [(&str, &str); 2] = [("zlib", "zlib1g-dev"), ("openssl", "libssl-dev")];

/// Returns the missing requirements. The servers' programs are needed even with Docker or a given address, because
/// tests that stop a server start their own.
pub(super) fn missing(root: &Path, postgres_18: Option<&Path>, is_long: bool) -> Vec<Need> {
    let required = |name, source| Need { name, source, is_optional: false };
    let optional = |name, source| Need { name, source, is_optional: true };
    let mut needs = Vec::new();
    for (name, _, package) in PROGRAMS.iter().filter(|(_, program, _)| which(program).is_none()) {
        needs.push(required(*name, Source::Debian(package)));
    }
    for (library, package) in LIBRARIES {
        if !succeeds(Command::new("pkg-config").args(["--exists", library])) {
            needs.push(required(package, Source::Debian(package)));
        }
    }
    for &service in NEEDED_SERVICES {
        let packages = missing_packages(root, service).into_iter();
        needs.extend(packages.map(|package| required(service.name(), Source::Debian(package))));
    }
    if nats::program().is_none() {
        needs.push(required("nats-server", Source::Debian("nats-server")));
    }
    for jars in ALL_JARS.into_iter().filter(|jars| !jars.are_downloaded(root)) {
        needs.push(required(jars.service.name(), Source::Maven(jars)));
    }
    if !Release::Four.is_installed() {
        needs.push(required("rabbitmq-4", Source::CondaForge(V4_PACKAGE, Release::v4_dir())));
    }
    for flavour in Flavour::ALL.into_iter().filter(|flavour| flavour.program().is_none()) {
        let (_, name, package) = flavour.names();
        needs.push(required(name, Source::CondaForge(package, flavour.folder())));
    }
    if is_long && mongodb::program().is_none() {
        needs.push(required("mongodb", Source::CondaForge("mongodb", mongodb::folder())));
    }
    if nextest(root).is_none() {
        needs.push(optional(NEXTEST, Source::CondaForge(NEXTEST, root.join("target").join(NEXTEST))));
    }
    if let Some(folder) = postgres_18 {
        needs.push(optional("PostgreSQL 18", Source::CondaForge("postgresql=18", folder.to_owned())));
    }
    needs
}
