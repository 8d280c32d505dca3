//! Runs `einmal serve` as a child process on a free port.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use serde_json::Value;

use crate::harness::Deployment;

pub(crate) const TOKEN: &str = "the-token-of-these-tests";

pub(crate) struct Server {
    pub(crate) url: String,
    pub(super) generated_token: Option<String>,
    process: Child,
}

impl Server {
    pub(crate) fn start(deployment: &Deployment, arguments: &[&str], token: Option<&str>) -> Self {
        let mut command = deployment.einmal(&["serve", "--listen", "127.0.0.1:0", "--json"]);
        command
            .args(arguments)
            .env_remove("EINMAL_ADMIN_TOKEN")
            .envs(token.map(|token| ("EINMAL_ADMIN_TOKEN", token)));
        let process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut server = Self { url: String::new(), generated_token: None, process };
        let output = serde_json::Deserializer::from_reader(server.process.stdout.take().unwrap());
        let printed: Value =
            output.into_iter().next().expect("einmal serve exited before printing its URL").unwrap();
        server.url = printed["url"].as_str().unwrap().to_owned();
        server.generated_token = printed["token"].as_str().map(str::to_owned);
        server
    }

    /// Returns the whole HTTP response to a request with [`TOKEN`].
    pub(crate) fn request(&self, method: &str, path: &str) -> String {
        let host = self.url.split('/').nth(2).unwrap();
        let request = format!(
            "{method} /{path} HTTP/1.0\r\nhost: {host}\r\nauthorization: Bearer {TOKEN}\r\n\
             sec-fetch-site: same-origin\r\n\r\n"
        );
        let (mut stream, mut response) = (TcpStream::connect(host).unwrap(), String::new());
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_to_string(&mut response).unwrap();
        response
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
