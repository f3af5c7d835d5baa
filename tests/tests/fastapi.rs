//! Deliveries to real handlers: a success means that their work finished. Needs FastAPI and uvicorn
//! (`cargo xtask tools`).

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::http1::{self as client};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;
use slimfaas_tests::{require, tools};

const LIMIT: Duration = Duration::from_secs(60);

/// A local gateway with default retries, whose function `app` runs `fastapi/handlers.py`.
struct FastApi {
    gateway: Gateway,
    journal: PathBuf,
    _dir: Scratch,
}

impl FastApi {
    /// Returns `None` if the test is skipped.
    fn start(test: &str) -> Result<Option<Self>> {
        let found = tools::find("python-applications");
        let Ok(python) =
            found.inspect_err(|missing| require::skip_or_fail("fastapi", test, missing))
        else {
            return Ok(None);
        };
        let dir = Scratch::new("fastapi")?;
        let journal = dir.path().join("journal");
        std::fs::write(&journal, "")?;
        std::fs::write(
            dir.path().join("handlers.py"),
            include_str!("fastapi/handlers.py"),
        )?;
        let function = json!({
            "command": [python, "-m", "uvicorn", "--app-dir", dir.path(), "--port", "{port}", "handlers:app"],
            "environment": {"JOURNAL": journal},
            "annotations": {
                "SlimFaas/Function": "true",
                "SlimFaas/SubscribeEvents": "Public:changed",
                "SlimFaas/PathsStartWithVisibility": "Private:/admin",
            },
        });
        Ok(Some(Self {
            gateway: Gateway::local(&format!("  app: {function}\n"))?,
            journal,
            _dir: dir,
        }))
    }

    fn post(&self, target: &str, body: &[u8]) -> Result<u16> {
        Ok(client::post(self.gateway.address, target, body)?.status)
    }

    /// Returns the lines that the handlers have recorded.
    fn journal(&self) -> Result<Vec<String>> {
        Ok(std::fs::read_to_string(&self.journal)?
            .lines()
            .map(str::to_owned)
            .collect())
    }

    /// Returns the journal once `count` asynchronous calls have succeeded.
    fn journal_after(&self, count: u64) -> Result<Vec<String>> {
        let succeeded = self
            .gateway
            .wait_for_metric("slimfaas_async_succeeded_total", &[], count);
        succeeded.with_context(|| self.gateway.log())?;
        self.journal()
    }
}

#[test]
fn a_missing_trailing_slash_reaches_the_handler() -> Result<()> {
    let Some(app) = FastApi::start("a_missing_trailing_slash_reaches_the_handler")? else {
        return Ok(());
    };
    assert_eq!(app.post("/async-function/app/items", b"body")?, 202);
    assert_eq!(app.journal_after(1)?, ["stored 4 bytes"]);
    // FastAPI redirects while the body is still being sent from its file.
    let large = vec![b'x'; 5_000_000];
    assert_eq!(app.post("/async-function/app/items", &large)?, 202);
    assert_eq!(app.post("/publish-event/changed/items", &large)?, 204);
    assert_eq!(
        app.journal_after(2)?,
        [
            "stored 4 bytes",
            "stored 5000000 bytes",
            "stored 5000000 bytes"
        ]
    );
    Ok(())
}

#[test]
fn a_streaming_handler_runs_all_its_steps() -> Result<()> {
    let Some(app) = FastApi::start("a_streaming_handler_runs_all_its_steps")? else {
        return Ok(());
    };
    assert_eq!(app.post("/async-function/app/steps", b"")?, 202);
    assert_eq!(app.journal_after(1)?.len(), 8);
    assert_eq!(app.post("/publish-event/changed/steps", b"")?, 204);
    assert_eq!(app.journal()?.len(), 16);
    // A callback that overtakes the response ends the request, but not the handler.
    let calls_back = format!(
        "/async-function/app/steps?callback=true&gateway={}",
        app.gateway.address
    );
    assert_eq!(app.post(&calls_back, b"")?, 202);
    eventually("all steps after the callback", LIMIT, || {
        Ok((app.journal_after(2)?.len() == 24).then_some(()))
    })
}

#[test]
fn retries_after_a_crash_between_head_and_body() -> Result<()> {
    let Some(app) = FastApi::start("retries_after_a_crash_between_head_and_body")? else {
        return Ok(());
    };
    assert_eq!(app.post("/async-function/app/crash", b"")?, 202);
    assert_eq!(app.journal_after(1)?, ["crashed", "finished"]);
    Ok(())
}

#[test]
fn a_busy_handler_postpones_its_retry() -> Result<()> {
    let Some(app) = FastApi::start("a_busy_handler_postpones_its_retry")? else {
        return Ok(());
    };
    for status in [429, 503, 504] {
        assert_eq!(
            app.post(&format!("/async-function/app/busy/{status}"), b"")?,
            202
        );
    }
    assert_eq!(app.journal_after(3)?, ["waited"; 3]);
    Ok(())
}

#[test]
fn redirects_keep_the_permissions_of_the_caller() -> Result<()> {
    let Some(app) = FastApi::start("redirects_keep_the_permissions_of_the_caller")? else {
        return Ok(());
    };
    let (call, event) = ("/async-function/app/moved", "/publish-event/changed/moved");
    assert_eq!(app.post(call, b"")?, 202);
    app.gateway
        .wait_for_metric("slimfaas_function_dead_letters", &[], 1)?;
    assert_eq!(app.post(event, b"")?, 204);
    assert!(app.journal()?.is_empty());
    for path in [call, event] {
        assert_eq!(
            app.post(
                &format!(
                    "/function/app/relay?gateway={}&path={path}",
                    app.gateway.address
                ),
                b""
            )?,
            200
        );
    }
    assert_eq!(app.journal_after(1)?, ["admin"; 2]);
    Ok(())
}
