//! Headless Chromium, driven by Playwright. Each method calls its namesake in `browser.py`.
//!
//! A method fails if the browser reports an error, or if an element does not appear in time.

use std::fmt::Display;
use std::io::{BufRead, BufReader, Lines, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, anyhow};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::tools;

/// Chromium, and Python with Playwright.
pub struct BrowserTools {
    chromium: PathBuf,
    python: PathBuf,
}

/// Finds the tools. The error says how to install a missing one.
pub fn find() -> Result<BrowserTools> {
    Ok(BrowserTools {
        chromium: tools::find("chromium")?,
        python: tools::find("python-playwright")?,
    })
}

/// The size of a page, and which colours its user prefers.
#[derive(Clone, Copy, Debug)]
pub struct Screen {
    pub width: u32,
    pub height: u32,
    pub is_dark: bool,
}

/// One page. Dropping it ends the browser.
pub struct Browser {
    driver: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Browser {
    /// Starts the browser with an empty profile and a blank page.
    pub fn start(tools: &BrowserTools) -> Result<Self> {
        let mut driver = Command::new(&tools.python)
            .args(["-c", include_str!("browser.py")])
            .arg(&tools.chromium)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start Playwright")?;

        let output = driver.stdout.take().context("stdout is piped")?;
        let answers = BufReader::new(output).lines();
        Ok(Self { driver, answers })
    }

    /// Calls a method of the Chrome DevTools Protocol.
    pub fn call(&mut self, method: &str, parameters: &Value) -> Result<Value> {
        self.send(&json!(["call", method, parameters]))
    }

    /// Opens an address in a new document, also if only its fragment differs.
    pub fn open(&mut self, url: &str) -> Result<()> {
        self.send(&json!(["open", url])).map(drop)
    }

    /// Returns the value of a script, after its promise is settled.
    pub fn evaluate(&mut self, script: impl Display) -> Result<Value> {
        self.send(&json!(["evaluate", script.to_string()]))
    }

    /// Waits for the `iframe` that `selector` matches, and runs `steps` in it.
    pub fn in_frame(
        &mut self,
        selector: &str,
        steps: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        self.send(&json!(["enter_frame", selector]))?;
        steps(self)?;
        self.send(&json!(["leave_frame"])).map(drop)
    }

    /// Waits until `selector` matches an element whose text contains `text`, and returns the
    /// element's text.
    pub fn see(&mut self, selector: &str, text: &str) -> Result<String> {
        let content = self.send(&json!(["see", selector, text]))?;
        Ok(serde_json::from_value(content)?)
    }

    /// Waits for an element of which `text` is the whole text or the label, and clicks it.
    pub fn click(&mut self, selector: &str, text: &str) -> Result<()> {
        self.send(&json!(["click", selector, text])).map(drop)
    }

    /// Replaces the text of a field.
    pub fn enter(&mut self, selector: &str, text: &str) -> Result<()> {
        self.send(&json!(["enter", selector, text])).map(drop)
    }

    /// Emulates a screen size and colour scheme.
    pub fn set_screen(&mut self, screen: Screen) -> Result<()> {
        let call = json!(["set_screen", screen.width, screen.height, screen.is_dark]);
        self.send(&call).map(drop)
    }

    /// Takes a screenshot in WebP format.
    pub fn screenshot(&mut self) -> Result<Vec<u8>> {
        let format = json!({ "format": "webp", "quality": 90 });
        let answer = self.call("Page.captureScreenshot", &format)?;
        Ok(BASE64_STANDARD.decode(answer["data"].as_str().context("no picture")?)?)
    }

    /// Returns the problems since the last call: console messages, script errors, Content Security
    /// Policy violations, and requests to origins other than `origin`.
    pub fn problems(&mut self, origin: &str) -> Result<Vec<String>> {
        let problems = self.send(&json!(["problems", origin]))?;
        Ok(serde_json::from_value(problems)?)
    }

    fn send(&mut self, call: &Value) -> Result<Value> {
        let input = self.driver.stdin.as_mut().context("stdin is piped")?;
        writeln!(input, "{call}").context("Playwright has ended")?;

        let line = self.answers.next().context("Playwright has ended")??;
        let answer: Result<Value, String> = serde_json::from_str(&line)?;
        answer.map_err(|message| anyhow!("{:.200}: {message}", call.to_string()))
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // This closes the driver's input first, whereupon it closes the browser.
        let _ = self.driver.wait();
    }
}
