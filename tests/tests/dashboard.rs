//! Needs Chromium: the dashboard as people see it, on a local gateway with real functions.

mod dashboard {
    use std::time::Duration;

    use anyhow::{Context, Result};
    use slimfaas_tests::external::browser::{self, Browser, BrowserTools};
    use slimfaas_tests::gateway::Gateway;
    use slimfaas_tests::require::skip_or_fail;
    use slimfaas_tests::wait::eventually;

    mod groups;
    mod pages;
    mod pictures;
    mod questions;
    mod stage;
    mod viewer;

    /// `catalog` calls `prices`; `reports` cannot start; `invoices` gives up after its second
    /// attempt; `wiki` and `indexer` form a group.
    const MANIFEST: &str = r#"
schemaVersion: 1
name: dashboard
functions:
  catalog:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: { SlimFaas/Function: "true", SlimFaas/TimeoutSecondBeforeSetReplicasMin: "120" }
  prices:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: { SlimFaas/Function: "true", SlimFaas/DefaultVisibility: Private }
  invoices:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/Configuration: '{"DefaultAsync": {"TimeoutRetries": [1], "HttpStatusRetries": [500, 502]}}'
  reports:
    command: [/bin/sh, -c, "echo the configuration is missing; exit 3"]
    annotations: { SlimFaas/Function: "true" }
  wiki:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: { SlimFaas/Function: "true", SlimFaas/Group: intranet }
  indexer:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: { SlimFaas/Function: "true", SlimFaas/Group: intranet }
jobs:
  import:
    command: ["${SLIMFAAS_EXE}", example-job]
    annotations: { SlimFaas/Job: "true", SlimFaas/DefaultVisibility: Public }
"#;

    /// A gateway, its dashboard's address, and a browser that has opened it.
    struct Dashboard {
        // Dropped before the gateway.
        browser: Browser,
        gateway: Gateway,
        /// URL of the dashboard, with a trailing slash.
        url: String,
        /// Sign-in link that includes the token.
        link: String,
    }

    /// Starts a gateway and opens its page of functions. Returns `None` and reports a skip if no
    /// browser is installed.
    fn open(test: &str, manifest: &str) -> Result<Option<Dashboard>> {
        let Some(tools) = chromium(test) else {
            return Ok(None);
        };
        let gateway = Gateway::local_manifest(manifest, &[])?;
        let link = eventually("a link to the dashboard", Duration::from_secs(60), || {
            Ok(link(&gateway.log()))
        })?;
        let url = link.split('#').next().context("an address")?.to_owned();
        let mut browser = Browser::start(&tools)?;
        browser.open(&link)?;
        browser.click("nav a", "Functions")?;
        browser.see("main", "Function")?;
        Ok(Some(Dashboard {
            browser,
            gateway,
            url,
            link,
        }))
    }

    fn chromium(test: &str) -> Option<BrowserTools> {
        browser::find()
            .map_err(|missing| skip_or_fail("dashboard", test, missing))
            .ok()
    }

    /// Extracts the sign-in link from the output of `slimfaas local up`.
    fn link(log: &str) -> Option<String> {
        log.split_whitespace()
            .find(|word| word.starts_with("http://127.0.0.1:") && word.contains("/#token="))
            .map(str::to_owned)
    }

    impl Dashboard {
        /// Opens a page by its address within the dashboard.
        fn go(&mut self, page: &str) -> Result<()> {
            self.browser
                .evaluate(format!(
                    "location.hash = {}",
                    serde_json::json!(format!("#/{page}"))
                ))
                .map(drop)
        }
    }
}
