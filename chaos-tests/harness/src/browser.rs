//! Drives the GUI with a real Chromium: opens pages through `ursactl gui`, reads them, clicks, and takes screenshots.
//! Source of the driver's calls: <https://www.w3.org/TR/webdriver2/>.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use crate::client::{HttpTarget, TestHttpClient};
use crate::processes::{POLL, PollOutcome, ProcessFleet, ProcessSpec, wait_through};

const START: Duration = Duration::from_secs(60);
const SOON: Duration = Duration::from_secs(60);
/// Screen widths of a desktop, a laptop and a phone, in pixels.
const WIDTHS: [u32; 3] = [1440, 1180, 400];
/// The message to show if [`driver`] does not find chromedriver.
pub const MISSING: &str = "chromium with chromedriver is not installed (Debian: chromium-driver)";
/// The Tab key, for [`BrowserTab::press`].
pub const TAB: &str = "\u{e004}";
/// The Enter key.
pub const ENTER: &str = "\u{e007}";

/// Returns the path of chromedriver, if it is installed.
#[must_use]
pub fn driver() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .map(|folder| folder.join("chromedriver"))
        .find(|path| path.is_file())
}

/// Starts `ursactl gui` for a control plane, as process `name`. Returns the URL that it prints, which includes the access key.
///
/// # Errors
/// If `ursactl gui` prints no address.
pub async fn serve(fleet: &ProcessFleet, name: &str, ursactl: &Path, api: SocketAddr, ca: &Path, token: &Path) -> anyhow::Result<String> {
    let gui = ProcessSpec::new(name, ursactl).arg("gui").opt("--address", api);
    fleet.start(gui.opt("--ca-file", ca.display()).opt("--token-file", token.display()))?;
    let (address, _) = wait_through("ursactl prints the address", START, POLL, async || {
        let said = std::fs::read_to_string(fleet.log(name))?;
        let address = said.lines().find(|line| line.contains("#key=")).map(str::to_owned);
        Ok(address.map_or(PollOutcome::NotYet(said), PollOutcome::Ready))
    })
    .await?;
    Ok(address)
}

/// Finds the port in the driver's line `ChromeDriver was started successfully on port 40123.`
fn driver_port(log: &str) -> Option<u16> {
    let (_, rest) = log.rsplit_once("started successfully on port ")?;
    rest.split_once('.')?.0.parse().ok()
}

/// A browser tab. Each method returns an error if the browser cannot perform the action.
#[derive(Debug)]
pub struct BrowserTab {
    driver: TestHttpClient,
    session: String,
}

impl BrowserTab {
    /// Starts a browser as a process of `fleet`. Dropping `fleet` kills the browser.
    pub async fn open(fleet: &ProcessFleet, driver: &Path) -> anyhow::Result<Self> {
        // The driver picks a free port and prints it. A port that we picked could be taken before the driver binds it.
        fleet.start(ProcessSpec::new("driver", driver).arg("--port=0"))?;
        let (port, _) = wait_through("the driver prints its port", START, POLL, async || {
            let log = std::fs::read_to_string(fleet.log("driver"))?;
            Ok(driver_port(&log).map_or(PollOutcome::NotYet(log), PollOutcome::Ready))
        })
        .await?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let driver = TestHttpClient::new(HttpTarget::Tcp(address)).with_deadline(START);
        // As root, Chromium needs `--no-sandbox`. The other flags stop it from contacting its vendor's servers.
        let is_root = std::fs::metadata("/proc/self")?.uid() == 0;
        let root = is_root.then_some("--no-sandbox".to_owned());
        let profile = format!("--user-data-dir={}", fleet.dir().join("browser").display());
        let quiet = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update --disable-sync";
        let arguments: Vec<String> = quiet.split(' ').map(str::to_owned).chain(root).chain([profile]).collect();
        let wanted = json!({"capabilities": {"alwaysMatch": {"browserName": "chrome", "goog:chromeOptions": {"args": arguments}}}});
        let made = driver.post("/session", &wanted).await?.success()?.json::<Value>()?;
        let session = made["value"]["sessionId"].as_str().context("no session")?.to_owned();
        Ok(Self { driver, session })
    }

    async fn call(&self, what: &str, body: Value) -> anyhow::Result<Value> {
        let answer = self.driver.post(&format!("/session/{}/{what}", self.session), &body).await?;
        Ok(answer.success()?.json::<Value>()?["value"].take())
    }

    /// Goes to an address.
    pub async fn visit(&self, address: &str) -> anyhow::Result<()> {
        self.call("url", json!({"url": address})).await.map(|_| ())
    }

    /// Runs a script in the page. Returns its result.
    pub async fn run(&self, script: &str) -> anyhow::Result<Value> {
        self.call("execute/sync", json!({"script": script, "args": []})).await
    }

    /// Waits until the page shows this text.
    pub async fn shows(&self, text: &str) -> anyhow::Result<()> {
        wait_through(&format!("the page shows {text:?}"), SOON, POLL, async || {
            let page = self.run("return document.body.innerText").await?;
            let page = page.as_str().unwrap_or_default();
            Ok(PollOutcome::when(page.contains(text), (), || page.to_owned()))
        })
        .await?;
        Ok(())
    }

    /// Waits until a script in the page returns `wanted`.
    pub async fn returns(&self, script: &str, wanted: &Value) -> anyhow::Result<()> {
        wait_through(&format!("`{script}` returns {wanted}"), SOON, POLL, async || {
            let found = self.run(script).await?;
            Ok(PollOutcome::when(found == *wanted, (), || found.to_string()))
        })
        .await?;
        Ok(())
    }

    async fn element(&self, path: &str) -> anyhow::Result<String> {
        let found = self.call("element", json!({"using": "xpath", "value": path})).await?;
        let id = found.as_object().and_then(|found| found.values().next()).and_then(Value::as_str);
        Ok(id.context("no element")?.to_owned())
    }

    /// Clicks on the element at an XPath.
    pub async fn click(&self, path: &str) -> anyhow::Result<()> {
        let element = self.element(path).await?;
        self.call(&format!("element/{element}/click"), json!({})).await.map(|_| ())
    }

    /// Replaces the text of the field at an XPath.
    pub async fn write(&self, path: &str, text: &str) -> anyhow::Result<()> {
        let element = self.element(path).await?;
        // Select the old text with Control-A and delete it, as a user would. WebDriver's `clear` sends no input event, so the
        // page would restore the old text if it rendered before the first key. https://www.w3.org/TR/webdriver2/#element-clear
        let text = format!("\u{E009}a\u{E000}\u{E017}{text}");
        self.call(&format!("element/{element}/value"), json!({"text": text}))
            .await
            .map(|_| ())
    }

    /// Presses a key. Returns the text of the element that has the focus afterwards.
    pub async fn press(&self, key: &str) -> anyhow::Result<String> {
        let keys = json!([{"type": "keyDown", "value": key}, {"type": "keyUp", "value": key}]);
        self.call("actions", json!({"actions": [{"type": "key", "id": "keyboard", "actions": keys}]}))
            .await?;
        let focused = self.run("return document.activeElement.textContent").await?;
        Ok(focused.as_str().unwrap_or_default().trim().to_owned())
    }

    /// Links, buttons and fields for which a screen reader has no name. Source: Chrome DevTools Protocol, domain `Accessibility`.
    async fn nameless(&self) -> anyhow::Result<Vec<String>> {
        const NAMED: [&str; 7] = ["link", "button", "textbox", "searchbox", "combobox", "checkbox", "image"];
        let tree = self.devtools("Accessibility.getFullAXTree", json!({})).await?;
        let nodes = tree["nodes"]
            .as_array()
            .context("no tree")?
            .iter()
            .filter(|node| node["ignored"] != true);
        let nameless = nodes.filter(|node| node["name"]["value"].as_str().is_none_or(|name| name.trim().is_empty()));
        let roles = nameless.filter_map(|node| node["role"]["value"].as_str());
        Ok(roles.filter(|role| NAMED.contains(role)).map(str::to_owned).collect())
    }

    async fn devtools(&self, command: &str, parameters: Value) -> anyhow::Result<Value> {
        self.call("goog/cdp/execute", json!({"cmd": command, "params": parameters})).await
    }

    /// Saves what the window shows as a PNG file. `scheme` is `light` or `dark`.
    pub async fn screenshot(&self, file: &Path, scheme: &str) -> anyhow::Result<()> {
        let wanted = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.devtools("Emulation.setEmulatedMedia", wanted).await?;
        let picture = self.devtools("Page.captureScreenshot", json!({})).await?;
        let picture = BASE64_STANDARD.decode(picture["data"].as_str().context("no picture")?)?;
        std::fs::write(file, picture).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Sets the outer size of the window, in pixels.
    pub async fn resize(&self, width: u32, height: u32) -> anyhow::Result<()> {
        self.call("window/rect", json!({"width": width, "height": height}))
            .await
            .map(|_| ())
    }

    /// Fails if a script has thrown an error, or the page has broken its Content-Security-Policy, since the last call.
    async fn has_no_errors(&self) -> anyhow::Result<()> {
        let log = self.call("se/log", json!({"type": "browser"})).await?;
        // Ignore network errors. A refused or failed request is not a fault of the page, which shows the error to the user.
        let is_error = |entry: &&Value| entry["level"] == "SEVERE" && entry["source"] != "network";
        let errors: Vec<&Value> = log.as_array().context("no log")?.iter().filter(is_error).collect();
        anyhow::ensure!(errors.is_empty(), "the browser's console has errors: {errors:?}");
        Ok(())
    }

    /// Checks the page in three widths, in light and dark mode. It must fit the width, each control must have a name for screen readers, and the
    /// console must have no error. Saves the screenshots as `NAME-WIDTH-SCHEME.png` in `folder`.
    pub async fn check_layout(&self, folder: &Path, name: &str) -> anyhow::Result<()> {
        std::fs::create_dir_all(folder)?;
        let nameless = self.nameless().await?;
        anyhow::ensure!(nameless.is_empty(), "a screen reader has no name for these on {name}: {nameless:?}");
        for width in WIDTHS {
            self.resize(width, 1400).await?;
            let fits = async || {
                let wide = self.run("return document.documentElement.scrollWidth - window.innerWidth").await?;
                Ok(PollOutcome::when(wide.as_i64().is_some_and(|wide| wide <= 0), (), || {
                    format!("{wide} pixels too wide")
                }))
            };
            wait_through(&format!("{name} fits into {width} pixels"), SOON, POLL, fits).await?;
            for scheme in ["light", "dark"] {
                self.screenshot(&folder.join(format!("{name}-{width}-{scheme}.png")), scheme)
                    .await?;
            }
        }
        self.resize(1440, 1400).await?;
        self.has_no_errors().await
    }
}
