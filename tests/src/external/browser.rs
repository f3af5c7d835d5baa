//! Headless Chromium, driven over a pipe with the Chrome DevTools Protocol (NUL-terminated JSON
//! messages).

use std::fmt::Display;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::process::Scratch;
use crate::wait::{eventually, wait_until};

/// Names of the browser's binary, in order of preference.
const BINARIES: &[&str] = &["chromium", "chromium-browser", "google-chrome"];
/// Timeout for a response of the browser, and for an element to appear, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Screens narrower than this many pixels are emulated as phones.
const PHONE_WIDTH_LIMIT: u32 = 500;

/// Starts the browser `$0` with the profile directory `$1`.
///
/// The browser reads messages from descriptor 3 and writes them to 4. Root cannot use its sandbox,
/// and it only opens our own pages. Frames stay in the process of their page, so that one session
/// reaches them.
const LAUNCH_SCRIPT: &str = "exec \"$0\" --headless=new --no-sandbox --disable-gpu \
    --disable-dev-shm-usage --hide-scrollbars --no-first-run --disable-background-networking \
    --remote-debugging-pipe --user-data-dir=\"$1\" --disable-features=IsolateSandboxedIframes \
    about:blank 3<&0 4>&1 0</dev/null 1>&2";

/// One page. Dropping it ends the browser.
pub struct Browser {
    process: Child,
    input: ChildStdin,
    messages: Receiver<Value>,
    /// DevTools session of the page, once it is attached.
    session: Option<String>,
    /// Execution context in which scripts run; `None` for the page itself.
    frame: Option<u64>,
    last_id: u64,
    events: Vec<Value>,
    // Dropped after the process, which writes into it.
    _profile: Scratch,
}

/// The size of a page, and which colours its user prefers.
#[derive(Clone, Copy, Debug)]
pub struct Screen {
    pub width: u32,
    pub height: u32,
    pub is_dark: bool,
}

/// Finds the browser's binary in `PATH`.
///
/// # Errors
/// When there is no browser; the message says how to install one.
pub fn find() -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs: Vec<PathBuf> = std::env::split_paths(&path).collect();
    let found = BINARIES.iter().find_map(|name| {
        dirs.iter()
            .map(|dir| dir.join(name))
            .find(|file| file.is_file())
    });
    found.context(
        "there is no Chromium: run cargo xtask tools as root, or install the package chromium",
    )
}

impl Browser {
    /// Starts the browser with an empty profile and a blank page.
    ///
    /// # Errors
    /// When the browser cannot be started.
    pub fn start(binary: &Path) -> Result<Self> {
        let profile = Scratch::new("browser")?;
        let mut process = Command::new("/bin/sh")
            .args(["-c", LAUNCH_SCRIPT])
            .arg(binary)
            .arg(profile.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .context("cannot start the browser")?;

        let input = process.stdin.take().context("stdin is piped")?;
        let output = process.stdout.take().context("stdout is piped")?;
        let (sender, messages) = channel();
        std::thread::spawn(move || forward_messages(output, &sender));

        let mut browser = Self {
            process,
            input,
            messages,
            session: None,
            frame: None,
            last_id: 0,
            events: Vec::new(),
            _profile: profile,
        };
        browser.attach_to_blank_page()?;
        Ok(browser)
    }

    fn attach_to_blank_page(&mut self) -> Result<()> {
        let target = self.call("Target.createTarget", &json!({ "url": "about:blank" }))?;
        let parameters = json!({ "targetId": target["targetId"], "flatten": true });
        let attached = self.call("Target.attachToTarget", &parameters)?;
        self.session = attached["sessionId"].as_str().map(str::to_owned);

        for domain in ["Page", "Runtime", "Log", "Network"] {
            self.call(&format!("{domain}.enable"), &json!({}))?;
        }
        Ok(())
    }

    /// Calls a method of the protocol.
    ///
    /// # Errors
    /// When the browser refuses or does not answer.
    pub fn call(&mut self, method: &str, parameters: &Value) -> Result<Value> {
        self.last_id += 1;
        let mut message = json!({ "id": self.last_id, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            message["sessionId"] = json!(session);
        }

        let mut bytes = serde_json::to_vec(&message)?;
        bytes.push(0);
        self.input
            .write_all(&bytes)
            .context("the browser has ended")?;
        self.receive_result(method)
    }

    /// Waits for the result of the last call, and keeps the events that arrive before it.
    fn receive_result(&mut self, method: &str) -> Result<Value> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let mut answer = self
                .messages
                .recv_timeout(left)
                .with_context(|| format!("no answer to {method}"))?;
            if answer["id"] != self.last_id {
                self.events.push(answer);
                continue;
            }

            ensure!(answer["error"].is_null(), "{method}: {}", answer["error"]);
            return Ok(answer["result"].take());
        }
    }

    /// Opens an address in a new document, also if only its fragment differs.
    ///
    /// # Errors
    /// When it cannot be loaded.
    pub fn open(&mut self, url: &str) -> Result<()> {
        self.call("Page.navigate", &json!({ "url": "about:blank" }))?;
        let answer = self.call("Page.navigate", &json!({ "url": url }))?;
        ensure!(
            answer["errorText"].is_null(),
            "{url}: {}",
            answer["errorText"]
        );

        // Scripts fail while one document replaces the other.
        wait_until(url, TIMEOUT, || {
            let has_body = self.evaluate("document.body != null");
            Ok(matches!(has_body, Ok(Value::Bool(true))))
        })
    }

    /// The value of a script, after its promise is settled.
    ///
    /// # Errors
    /// When the script fails.
    pub fn evaluate(&mut self, script: impl Display) -> Result<Value> {
        let mut parameters = json!({
            "expression": script.to_string(), "awaitPromise": true, "returnByValue": true,
        });
        if let Some(frame) = self.frame {
            parameters["contextId"] = frame.into();
        }

        let mut answer = self.call("Runtime.evaluate", &parameters)?;
        ensure!(
            answer["exceptionDetails"].is_null(),
            "{script:.200}: {}",
            answer["exceptionDetails"]
        );
        Ok(answer["result"]["value"].take())
    }

    /// Waits until a frame has loaded `path`, and runs `steps` in it.
    ///
    /// # Errors
    /// When there is no such frame, or a step fails.
    pub fn in_frame(
        &mut self,
        path: &str,
        steps: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let entered = wait_until(path, TIMEOUT, || {
            let mut newest_first = self.events.iter().rev();
            self.frame = newest_first.find_map(|event| event["params"]["context"]["id"].as_u64());
            let location = self.evaluate("location.pathname");
            Ok(location.is_ok_and(|location| location == path))
        });

        let result = entered.and_then(|()| steps(self));
        self.frame = None;
        result
    }

    /// Waits until `selector` matches an element whose text contains `text`, and returns the
    /// element's text.
    ///
    /// # Errors
    /// When it does not appear; the message has the text of the page.
    pub fn see(&mut self, selector: &str, text: &str) -> Result<String> {
        let script = format!(
            "[...document.querySelectorAll({})]\
             .map((node) => node.textContent.replace(/\\s+/g, ' '))\
             .find((text) => text.includes({}))",
            json!(selector),
            json!(text)
        );

        // Scripts fail while one document replaces the other.
        let seen = eventually(text, TIMEOUT, || match self.evaluate(&script) {
            Ok(Value::String(content)) => Ok(Some(content)),
            _ => Ok(None),
        });
        seen.or_else(|error| {
            let page = self.evaluate("document.body?.innerText")?;
            bail!("{error:#} in {selector}: {page}")
        })
    }

    /// Waits for an element of which `text` is the whole text or the label, and clicks it.
    ///
    /// # Errors
    /// When there is none.
    pub fn click(&mut self, selector: &str, text: &str) -> Result<()> {
        let selector = json!(selector);
        let text = json!(text);
        let script = format!(
            "(() => {{
                const target = [...document.querySelectorAll({selector})].find((node) =>
                    [node.textContent.trim(), node.getAttribute('aria-label')].includes({text}));
                target?.click();
                return Boolean(target);
            }})()"
        );

        wait_until(&format!("{selector} {text}"), TIMEOUT, || {
            Ok(self.evaluate(&script)? == true)
        })
    }

    /// Enters a text into a field, as typing does.
    ///
    /// # Errors
    /// When there is no such field.
    pub fn enter(&mut self, selector: &str, text: &str) -> Result<()> {
        self.evaluate(format!(
            "document.querySelector({}).select()",
            json!(selector)
        ))?;
        self.call("Input.insertText", &json!({ "text": text }))
            .map(drop)
    }

    /// Emulates a screen size and colour scheme.
    ///
    /// # Errors
    /// When the browser refuses.
    pub fn set_screen(&mut self, screen: Screen) -> Result<()> {
        let is_phone = screen.width < PHONE_WIDTH_LIMIT;
        let scale = if is_phone { 2 } else { 1 };
        let size = json!({
            "width": screen.width, "height": screen.height,
            "deviceScaleFactor": scale, "mobile": is_phone,
        });
        self.call("Emulation.setDeviceMetricsOverride", &size)?;

        let scheme = if screen.is_dark { "dark" } else { "light" };
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.call("Emulation.setEmulatedMedia", &features).map(drop)
    }

    /// Takes a screenshot in WebP format.
    ///
    /// # Errors
    /// When the browser refuses.
    pub fn screenshot(&mut self) -> Result<Vec<u8>> {
        let answer = self.call(
            "Page.captureScreenshot",
            &json!({ "format": "webp", "quality": 90 }),
        )?;
        Ok(BASE64_STANDARD.decode(answer["data"].as_str().context("no picture")?)?)
    }

    /// Returns the problems since the last call: console messages, script errors, Content Security
    /// Policy violations, and requests to origins other than `origin`.
    pub fn problems(&mut self, origin: &str) -> Vec<String> {
        self.events
            .drain(..)
            .filter_map(|event| describe_problem(&event, origin))
            .collect()
    }
}

/// Parses the browser's messages until its output ends or the receiver is dropped.
fn forward_messages(output: ChildStdout, sender: &Sender<Value>) -> Result<()> {
    for message in BufReader::new(output).split(0) {
        sender.send(serde_json::from_slice(&message?)?)?;
    }
    Ok(())
}

fn describe_problem(event: &Value, origin: &str) -> Option<String> {
    let parameters = &event["params"];
    match event["method"].as_str()? {
        "Runtime.exceptionThrown" => Some(parameters["exceptionDetails"].to_string()),
        "Runtime.consoleAPICalled" => Some(parameters["args"].to_string()),
        "Log.entryAdded" => Some(parameters["entry"].to_string()),
        "Network.requestWillBeSent" => {
            let url = parameters["request"]["url"].as_str()?;
            let allowed = [origin, "about:", "blob:", "data:"];
            if allowed.iter().any(|prefix| url.starts_with(prefix)) {
                return None;
            }
            Some(format!("a request to {url}"))
        }
        _ => None,
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The browser ends its own processes when the pipe closes; it may have ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
