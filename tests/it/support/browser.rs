//! A headless Chromium, driven through chromedriver. The protocol is W3C WebDriver: JSON over HTTP.

use std::time::Duration;

use reqwest::{Client, Method};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

use crate::support::load::free_port;
use crate::support::run::Running;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// The WebDriver codes of keys that have no character.
pub const ENTER: &str = "\u{e007}";
pub const ESCAPE: &str = "\u{e00c}";
pub const TAB: &str = "\u{e004}";
pub const RIGHT: &str = "\u{e014}";
/// Presses Ctrl-A, and then releases Ctrl.
const SELECT_ALL: &str = "\u{e009}a\u{e000}";

/// The JSON key under which WebDriver returns the id of an element.
const ELEMENT_ID_KEY: &str = "element-6066-11e4-a52e-4f735466cecf";

const REQUEST_LIMIT: Duration = Duration::from_secs(90);

const FLAGS: [&str; 11] = [
    "--headless",
    "--window-size=1280,900",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    // Make all remaining requests to the internet fail before they reach a DNS server or a proxy.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--no-proxy-server",
];

const TEXTS_SCRIPT: &str = r#"
    const text = (element) => (element.innerText ?? element.textContent).replace(/\s+/g, " ").trim();
    return [...document.querySelectorAll(arguments[0])].map(text);"#;

/// Finds the enabled control with a given name, or else lists the names of all controls. While a
/// dialog is open, only the dialog is searched. For a member on a map, the script returns the
/// shape, because the centre of the whole element may be the gap between shape and name.
const FIND_CONTROL_SCRIPT: &str = r#"
    const name = (control) =>
        control.ariaLabel ?? (control.labels?.[0] ?? control.querySelector("title") ?? control).textContent.trim();
    const controls = (document.querySelector("dialog[open]") ?? document)
        .querySelectorAll(":is(a, button, input, option):not(:disabled)");
    const found = [...controls].find((control) => name(control) === arguments[0]);
    return found ? (found.querySelector("path") ?? found) : [...controls].map(name);"#;

/// A browser with an empty profile. Dropping it kills all of its processes.
pub struct Browser {
    runtime: Runtime,
    client: Client,
    /// The URL of chromedriver during startup, and the URL of the session afterwards.
    url: String,
    _driver: Running,
    /// Finds and kills the helper processes that leave the process group of chromedriver.
    sandbox: Sandbox,
}

/// Denies netlink sockets to the current thread and its child processes.
///
/// Chromium aborts all requests, including those to loopback, when it learns that a network
/// interface has changed. That happens whenever another test starts a container.
fn hide_network_changes() {
    let is_netlink = libc::AF_NETLINK.unsigned_abs().into();
    let is_netlink =
        SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, is_netlink);
    let rules = [(libc::SYS_socket, vec![SeccompRule::new(vec![is_netlink.unwrap()]).unwrap()])];
    let refusal = SeccompAction::Errno(libc::EAFNOSUPPORT.unsigned_abs());
    let architecture = std::env::consts::ARCH.try_into().unwrap();
    let filter = SeccompFilter::new(rules.into(), SeccompAction::Allow, refusal, architecture);
    seccompiler::apply_filter(&BpfProgram::try_from(filter.unwrap()).unwrap()).unwrap();
}

impl Browser {
    pub fn start() -> Self {
        let sandbox = Sandbox::new();
        let port = free_port();
        let driver = sandbox.program("chromedriver").arg(format!("--port={port}"));
        // The seccomp filter applies only to this new thread and the processes that it starts.
        let starting = std::thread::spawn(|| {
            hide_network_changes();
            driver.start()
        });
        let driver = starting.join().unwrap();
        let client = raptor_sys::http::direct_client_builder().unwrap().timeout(REQUEST_LIMIT);
        let mut browser = Self {
            runtime: Builder::new_current_thread().enable_all().build().unwrap(),
            client: client.pool_max_idle_per_host(0).build().unwrap(),
            url: format!("http://127.0.0.1:{port}"),
            _driver: driver,
            sandbox,
        };
        wait_until(CONVERGENCE_LIMIT, "chromedriver", || browser.send(Method::GET, "status", None));
        let mut flags = FLAGS.map(str::to_owned).to_vec();
        flags.push(format!("--user-data-dir={}/profile", browser.sandbox.path().display()));
        if rustix::process::geteuid().is_root() {
            flags.push("--no-sandbox".to_owned());
        }
        let wanted =
            json!({"goog:chromeOptions": {"args": flags}, "goog:loggingPrefs": {"browser": "ALL"}});
        let session = browser.post("session", &json!({"capabilities": {"alwaysMatch": wanted}}));
        browser.url = format!("{}/session/{}", browser.url, session["sessionId"].as_str().unwrap());
        browser
    }

    fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, String> {
        let mut request = self.client.request(method, format!("{}/{path}", self.url));
        if let Some(body) = body {
            request = request.json(body);
        }
        let reply = self.runtime.block_on(async {
            let response = request.send().await?;
            Ok::<_, reqwest::Error>((response.status(), response.json::<Value>().await?))
        });
        let (status, mut reply) = reply.map_err(|error| format!("{path}: {error:?}"))?;
        let value = reply["value"].take();
        if status.is_success() { Ok(value) } else { Err(format!("{path}: {}", value["message"])) }
    }

    #[track_caller]
    fn post(&self, path: &str, body: &Value) -> Value {
        self.send(Method::POST, path, Some(body)).unwrap()
    }

    /// Sends a command of the Chrome DevTools protocol, for features that WebDriver lacks.
    #[track_caller]
    pub fn devtools(&self, command: &str, parameters: &Value) -> Value {
        self.post("goog/cdp/execute", &json!({"cmd": command, "params": parameters}))
    }

    #[track_caller]
    pub fn open(&self, url: &str) {
        self.post("url", &json!({ "url": url }));
    }

    /// Returns the URL in the address bar.
    pub fn address(&self) -> String {
        self.send(Method::GET, "url", None).unwrap().as_str().unwrap().to_owned()
    }

    pub fn back(&self) {
        self.post("back", &json!({}));
    }

    /// Returns the id of the active tab.
    pub fn tab(&self) -> Value {
        self.send(Method::GET, "window", None).unwrap()
    }

    /// Opens `url` in a new tab, and switches to that tab.
    pub fn open_tab(&self, url: &str) {
        self.switch_to(&self.post("window/new", &json!({"type": "tab"}))["handle"]);
        self.open(url);
    }

    pub fn switch_to(&self, tab: &Value) {
        self.post("window", &json!({ "handle": tab }));
    }

    /// Closes all tabs except `tab`.
    pub fn keep_only(&self, tab: &Value) {
        let tabs = self.send(Method::GET, "window/handles", None).unwrap();
        for other in tabs.as_array().unwrap().iter().filter(|other| *other != tab) {
            self.switch_to(other);
            self.send(Method::DELETE, "window", None).unwrap();
        }
        self.switch_to(tab);
    }

    /// Runs the body of an async function in the page, despite its security policy.
    #[track_caller]
    pub fn script(&self, body: &str, arguments: &[Value]) -> Value {
        self.post("execute/sync", &json!({"script": body, "args": arguments}))
    }

    /// Returns the text of each element that matches `selector`, with whitespace collapsed.
    #[track_caller]
    pub fn texts(&self, selector: &str) -> Vec<String> {
        serde_json::from_value(self.script(TEXTS_SCRIPT, &[json!(selector)])).unwrap()
    }

    /// Waits for an element that matches and contains `part`, and returns its text.
    pub fn wait_for(&self, selector: &str, part: &str) -> String {
        wait_until(CONVERGENCE_LIMIT, &format!("{part:?} in {selector}"), || {
            let texts = self.texts(selector);
            let found = texts.iter().find(|text| text.contains(part)).cloned();
            found.ok_or_else(|| format!("{texts:?}"))
        })
    }

    /// Waits until the elements that match have exactly these texts.
    pub fn wait_for_all(&self, selector: &str, expected: &[impl AsRef<str>]) {
        let expected: Vec<&str> = expected.iter().map(AsRef::as_ref).collect();
        wait_until(CONVERGENCE_LIMIT, &format!("{expected:?} in {selector}"), || {
            let texts = self.texts(selector);
            if texts == expected { Ok(()) } else { Err(format!("{texts:?}")) }
        });
    }

    pub fn wait_for_count(&self, selector: &str, count: usize) {
        self.wait_for_value(
            &format!("document.querySelectorAll({selector:?}).length"),
            &json!(count),
        );
    }

    /// Waits until a JavaScript expression has the expected value.
    pub fn wait_for_value(&self, expression: &str, expected: &Value) {
        wait_until(CONVERGENCE_LIMIT, &format!("{expression} = {expected}"), || {
            let found = self.script(&format!("return {expression};"), &[]);
            if found == *expected { Ok(()) } else { Err(found) }
        });
    }

    /// Clicks the control that a screen reader calls `name`, as soon as it can be clicked.
    pub fn click(&self, name: &str) {
        self.use_control(name, "click", &json!({}));
    }

    /// Replaces the text of the field `name` by typing.
    pub fn fill(&self, name: &str, keys: &str) {
        self.use_control(name, "value", &json!({"text": format!("{SELECT_ALL}{keys}")}));
    }

    fn use_control(&self, name: &str, command: &str, body: &Value) {
        wait_until(CONVERGENCE_LIMIT, &format!("the control {name:?}"), || {
            let found = self.script(FIND_CONTROL_SCRIPT, &[json!(name)]);
            let id = found[ELEMENT_ID_KEY].as_str().ok_or_else(|| format!("only {found}"))?;
            self.send(Method::POST, &format!("element/{id}/{command}"), Some(body))
        });
    }

    /// Presses one key after the other, wherever the focus is.
    pub fn press(&self, keys: &str) {
        let strokes = keys.chars().flat_map(|key| {
            ["keyDown", "keyUp"].map(|movement| json!({"type": movement, "value": key}))
        });
        let keyboard =
            json!({"type": "key", "id": "keyboard", "actions": strokes.collect::<Vec<_>>()});
        self.post("actions", &json!({"actions": [keyboard]}));
    }

    /// Sets the width of the viewport and the colour scheme, which is `light` or `dark`.
    pub fn set_screen(&self, width: u32, scheme: &str) {
        let size = json!({"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", &size);
        let features = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.devtools("Emulation.setEmulatedMedia", &features);
    }

    /// Returns the console messages since the last call. They include exceptions, failed requests
    /// and violations of the content security policy.
    pub fn console(&self) -> Vec<String> {
        let lines = self.post("se/log", &json!({"type": "browser"}));
        lines.as_array().unwrap().iter().map(|line| line["message"].to_string()).collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let script = "return `${location.href}\n${document.body.innerText}`;";
            let page = self.send(
                Method::POST,
                "execute/sync",
                Some(&json!({"script": script, "args": []})),
            );
            let console = self.send(Method::POST, "se/log", Some(&json!({"type": "browser"})));
            let page = page.map(|page| page.as_str().unwrap_or_default().to_owned());
            eprintln!("--- page\n{}\n--- console\n{console:#?}", page.unwrap_or_else(|why| why));
        }
    }
}
