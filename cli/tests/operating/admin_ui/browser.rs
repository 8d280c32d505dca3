//! Starts a private headless Chromium for a test, and controls it through WebDriver.

use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use einmal_services::{free_port, skip, which};
use fantoccini::actions::{InputSource, KeyAction, KeyActions};
use fantoccini::key::Key;
use fantoccini::wd::WebDriverCompatibleCommand;
use fantoccini::{Client, ClientBuilder, Locator};
use hyper_util::client::legacy::connect::HttpConnector;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::until;

/// These flags keep Chromium from contacting any host other than 127.0.0.1.
const CHROMIUM_FLAGS: [&str; 11] = [
    "--headless",
    "--hide-scrollbars",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

/// Lists the buttons that extend beyond their card. A card scrolls, so they don't make the page wider.
const CLIPPED_BUTTONS: &str = "[...document.querySelectorAll('button, .button')]
    .filter((button) => button.checkVisibility())
    .filter((button) => button.getBoundingClientRect().right
        > (button.closest('.card') ?? document.body).getBoundingClientRect().right)
    .map((button) => button.textContent)";

pub(crate) struct Browser {
    client: Client,
    _driver: Driver,
}

/// The chromedriver process. It leads a process group, so that killing the group also ends the browser.
struct Driver {
    process: Child,
    folder: TempDir,
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        let _ = self.process.wait();
    }
}

impl Browser {
    /// Starts the browser. Returns `None`, which skips the test, if Chromium or its driver is not installed.
    pub(crate) async fn start(test: &str) -> Option<Self> {
        let Some((chromium, driver)) = which("chromium").zip(which("chromedriver")) else {
            skip(test, "chromium", ": install chromium and chromium-driver");
            return None;
        };
        let (port, folder) = (free_port().unwrap(), einmal_services::server_folder().unwrap());
        let mut command = Command::new(driver);
        command.arg(format!("--port={port}")).process_group(0).stdout(Stdio::null());
        command.envs(["HOME", "TMPDIR"].map(|name| (name, folder.path())));
        let driver = Driver { process: command.spawn().unwrap(), folder };
        until("chromedriver to listen", || TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok());

        let mut flags = CHROMIUM_FLAGS.map(str::to_owned).to_vec();
        flags.push(format!("--user-data-dir={}", driver.folder.path().join("profile").display()));
        // Chromium refuses to start as root with its sandbox enabled.
        flags.extend(geteuid().is_root().then(|| "--no-sandbox".to_owned()));
        let options = ("goog:chromeOptions".to_owned(), json!({ "binary": chromium, "args": flags }));
        let mut builder = ClientBuilder::new(HttpConnector::new());
        builder.capabilities([options].into_iter().collect());
        let client = builder.connect(&format!("http://127.0.0.1:{port}")).await.unwrap();
        let browser = Self { client, _driver: driver };
        browser.screen(1280, 800).await;
        Some(browser)
    }

    pub(crate) async fn open(&self, url: &str) {
        self.client.goto(url).await.unwrap();
    }

    pub(crate) async fn log_in(&self, url: &str, token: &str) {
        self.open(url).await;
        self.fill("[name=token]", token).await;
        self.fill("[name=who]", "ada").await;
        self.click("main button").await;
        self.wait_for_element(".who").await;
    }

    /// Evaluates a JavaScript expression in the page.
    pub(crate) async fn evaluate(&self, expression: &str) -> Value {
        self.client.execute(&format!("return {expression}"), Vec::new()).await.unwrap()
    }

    /// Waits until the page has loaded and the JavaScript `condition` holds. A timeout prints the page's text.
    pub(crate) async fn wait_for_script(&self, description: &str, condition: &str) {
        let (started_at, script) =
            (Instant::now(), format!("return document.readyState == 'complete' && {condition}"));
        // The script fails during navigation, so an error only means that the condition does not hold yet.
        while !self.client.execute(&script, Vec::new()).await.is_ok_and(|holds| holds == true) {
            if started_at.elapsed() > Duration::from_secs(180) {
                panic!(
                    "timed out waiting for {description}\n{}",
                    self.evaluate("document.body.innerText").await
                );
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    pub(crate) async fn wait_for_element(&self, selector: &str) {
        self.wait_for_script(selector, &format!("!!document.querySelector({})", json!(selector))).await;
    }

    /// Waits until the first element that matches `selector` has exactly this text.
    pub(crate) async fn wait_for_text(&self, selector: &str, text: &str) {
        let condition =
            format!("document.querySelector({})?.textContent === {}", json!(selector), json!(text));
        self.wait_for_script(&condition, &condition).await;
    }

    pub(crate) async fn click(&self, selector: &str) {
        self.wait_for_element(selector).await;
        // A refresh of the overview could move the element between locating it and clicking it.
        self.evaluate("document.querySelector('#auto-refresh')?.click()").await;
        self.client.find(Locator::Css(selector)).await.unwrap().click().await.unwrap();
        // This fails if the click has started a navigation, and then the next page refreshes anyway.
        let unfreeze = "const toggle = document.querySelector('#auto-refresh'); \
                        if (toggle?.textContent.startsWith('Turn on')) toggle.click()";
        let _ = self.client.execute(unfreeze, Vec::new()).await;
    }

    pub(crate) async fn fill(&self, selector: &str, text: &str) {
        self.wait_for_element(selector).await;
        let field = self.client.find(Locator::Css(selector)).await.unwrap();
        field.clear().await.unwrap();
        field.send_keys(text).await.unwrap();
    }

    /// Types `keys` into the focused element.
    pub(crate) async fn press(&self, keys: &str) {
        let strokes = keys.chars().flat_map(|value| [KeyAction::Down { value }, KeyAction::Up { value }]);
        let actions = strokes.fold(KeyActions::new("keys".to_owned()), KeyActions::then);
        self.client.perform_actions(actions).await.unwrap();
    }

    pub(crate) async fn tab_to(&self, selector: &str) {
        self.wait_for_element(selector).await;
        for _ in 0..40 {
            if self.evaluate(&format!("document.activeElement.matches({})", json!(selector))).await == true {
                return;
            }
            self.press(&Key::Tab.to_string()).await;
        }
        panic!("the keyboard does not reach {selector}");
    }

    pub(crate) async fn disable_scripts(&self) {
        self.emulate("setScriptExecutionDisabled", json!({ "value": true })).await;
    }

    /// Asserts that the page fits a phone and a desktop. If `EINMAL_TEST_SCREENSHOTS` is set, this also saves
    /// screenshots of both in light and dark mode, which is slow.
    pub(crate) async fn check_layout(&self, name: &str) {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("screenshots");
        let saves = std::env::var_os("EINMAL_TEST_SCREENSHOTS").is_some();
        std::fs::create_dir_all(&folder).unwrap();
        for width in [320, 375] {
            self.screen(width, 600).await;
            assert_eq!(self.evaluate(CLIPPED_BUTTONS).await, json!([]), "{name} at {width} pixels");
        }
        for (screen, width) in [("phone", 390), ("desktop", 1280)] {
            self.screen(width, 600).await;
            let size = self
                .evaluate("[document.documentElement.scrollWidth, document.documentElement.scrollHeight]")
                .await;
            self.screen(width, size[1].as_u64().unwrap().min(1800)).await;
            for scheme in ["dark", "light"].into_iter().filter(|_| saves) {
                let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
                self.emulate("setEmulatedMedia", features).await;
                let screenshot = self.client.screenshot().await.unwrap();
                std::fs::write(folder.join(format!("{name}-{screen}-{scheme}.png")), screenshot).unwrap();
            }
            assert!(size[0].as_u64().unwrap() <= width, "{name} is too wide for a {screen}");
        }
    }

    async fn screen(&self, width: u64, height: u64) {
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.emulate("setDeviceMetricsOverride", metrics).await;
    }

    async fn emulate(&self, method: &str, params: Value) {
        let command = DevTools(json!({ "cmd": format!("Emulation.{method}"), "params": params }));
        self.client.issue_cmd(command).await.unwrap();
    }
}

/// A Chrome DevTools Protocol command, for features that WebDriver lacks.
#[derive(Debug)]
struct DevTools(Value);

impl WebDriverCompatibleCommand for DevTools {
    fn endpoint(&self, base: &url::Url, session: Option<&str>) -> Result<url::Url, url::ParseError> {
        base.join(&format!("session/{}/goog/cdp/execute", session.unwrap()))
    }

    fn method_and_body(&self, _: &url::Url) -> (http::Method, Option<String>) {
        (http::Method::POST, Some(self.0.to_string()))
    }
}
