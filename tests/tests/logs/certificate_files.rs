//! Tests of the rules by which all adapters follow their certificate files. Each adapter tests a renewal on its server.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use einmal::__private::rustls_config::{UnusableRoot, client_config};
use einmal::__private::{Pem, RenewingTls, trust_also_pem, with_identity_pem};
use einmal::Tls;
use einmal_services::certificates::{Certificates, Renewal};

use crate::capture::capture_logs;

/// A client whose configuration is the text of its root, its certificate and its key.
struct Client {
    /// The settings begin with this name, by which a test finds its log lines.
    name: &'static str,
    tls: RenewingTls<[String; 3]>,
    builds: Arc<AtomicUsize>,
}

impl Client {
    fn new(name: &'static str, [root, certificate, key]: &[String; 3]) -> Self {
        capture_logs();
        let read = |part: &str, path| Pem::from_parameter(&format!("{name}-{part}"), path).unwrap();
        let tls = trust_also_pem(Tls::default(), read("root", root));
        let tls = with_identity_pem(tls, read("certificate", certificate), read("key", key));
        let builds = Arc::<AtomicUsize>::default();
        let counter = Arc::clone(&builds);
        let build = move |tls: &Tls| {
            counter.fetch_add(1, Ordering::Relaxed);
            client_config(tls, UnusableRoot::Skip).map(|_| texts(tls))
        };
        Self { name, tls: RenewingTls::new(tls.clone(), texts(&tls), build), builds }
    }

    fn count_lines(&self, level: &str, text: &str) -> usize {
        capture_logs().count(&[level, self.name, text])
    }
}

fn texts(tls: &Tls) -> [String; 3] {
    let (certificate, key) = tls.certificate_and_key().unwrap();
    [tls.roots(false).own.unwrap(), certificate, key].map(str::to_owned)
}

fn read(files: &[String; 3]) -> [String; 3] {
    files.each_ref().map(|file| fs::read_to_string(file).unwrap())
}

#[test]
fn configuration_is_rebuilt_and_logged_only_when_content_has_changed() {
    let mut certificates = Certificates::new().unwrap();
    let files = certificates.client_files();
    let client = Client::new("rebuilt", &files);
    let first = read(&files);
    fs::write(&files[0], first[0].replace('\n', "\r\n")).unwrap();
    assert_eq!(client.tls.current(), first);
    assert_eq!(client.builds.load(Ordering::Relaxed), 0);

    certificates.renew(Renewal::Root).unwrap();
    certificates.renew(Renewal::Client).unwrap();
    for tls in [client.tls.clone(), client.tls.clone()] {
        assert_eq!(tls.current(), read(&files));
    }
    assert_eq!(client.builds.load(Ordering::Relaxed), 1);
    assert_eq!([client.count_lines("INFO", "renewed"), client.count_lines("WARN", "")], [1, 0]);
    for line in read(&files).concat().lines().filter(|line| line.len() > 60) {
        assert!(!capture_logs().text().contains(line));
    }
}

#[test]
fn key_that_does_not_match_keeps_the_old_identity_and_does_not_hold_back_a_new_root() {
    let mut certificates = Certificates::new().unwrap();
    let files = certificates.client_files();
    let client = Client::new("mismatch", &files);
    let [_, old_certificate, old_key] = read(&files);
    certificates.renew(Renewal::Root).unwrap();
    certificates.renew(Renewal::Client).unwrap();
    let renewed = read(&files);

    for key in [&old_key, "", &renewed[2][..100], &old_key] {
        fs::write(&files[2], key).unwrap();
        assert_eq!(client.tls.current(), [&renewed[0], &old_certificate, &old_key].map(String::clone));
    }
    assert_eq!(client.count_lines("WARN", "don't belong together"), 1, "{}", capture_logs().text());
    fs::write(&files[2], &renewed[2]).unwrap();
    assert_eq!(client.tls.current(), renewed);
}

#[test]
fn unusable_root_file_keeps_the_old_roots_and_does_not_hold_back_a_new_identity() {
    let mut certificates = Certificates::new().unwrap();
    let files = certificates.client_files();
    let client = Client::new("unusable", &files);
    let old_root = read(&files)[0].clone();
    certificates.renew(Renewal::Client).unwrap();
    let [_, certificate, key] = read(&files);

    let not_a_certificate = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let half_written = format!("{certificate}{}", &old_root[..100]);
    for root in ["", "\n", "system", not_a_certificate, &half_written] {
        fs::write(&files[0], root).unwrap();
        assert_eq!(client.tls.current(), [&old_root, &certificate, &key].map(String::clone), "{root:?}");
    }
    assert_eq!(client.count_lines("WARN", "last good content"), 1);
}

#[test]
fn deleted_files_and_a_pipe_in_their_place_keep_the_last_good_content() {
    let mut certificates = Certificates::new().unwrap();
    let files = certificates.client_files();
    let client = Client::new("deleted", &files);
    certificates.renew(Renewal::Client).unwrap();
    let renewed = client.tls.current();
    assert_eq!(renewed, read(&files));

    files.iter().for_each(|file| fs::remove_file(file).unwrap());
    assert!(Command::new("mkfifo").arg(&files[0]).status().unwrap().success());
    for _ in 0..3 {
        assert_eq!(client.tls.current(), renewed);
    }
    assert_eq!(client.count_lines("WARN", "can't be read"), files.len());
}

#[test]
fn pipe_and_file_descriptor_are_read_only_at_startup() {
    use std::os::fd::AsRawFd;

    let certificates = Certificates::new().unwrap();
    let files = certificates.client_files();
    let content = read(&files);
    let pipe = Path::new(&files[2]).with_file_name("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let root = fs::File::open(&files[0]).unwrap();
    let paths = [format!("/dev/fd/{}", root.as_raw_fd()), files[1].clone(), pipe.display().to_string()];
    let client = std::thread::scope(|scope| {
        scope.spawn(|| fs::write(&pipe, &content[2]).unwrap());
        Client::new("descriptor", &paths)
    });

    fs::write(&files[0], &content[1]).unwrap();
    assert_eq!(client.tls.current(), content);
    assert_eq!(client.count_lines("WARN", ""), 0);
}
