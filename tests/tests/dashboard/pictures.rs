//! The screenshots in `docs/images`. `SLIMFAAS_PICTURES=1` updates them.

use std::path::Path;

use anyhow::{Result, ensure};
use slimfaas_tests::external::browser::{Browser, Screen};
use slimfaas_tests::report::line;

use super::{chromium, stage};

/// Maximum size of a screenshot in bytes, which keeps the repository small.
const BYTES_MAX: usize = 150_000;

const DESK: Screen = Screen {
    width: 1280,
    height: 800,
    is_dark: false,
};
const PHONE: Screen = Screen {
    width: 390,
    height: 844,
    is_dark: false,
};

/// Name, page, and screen.
const PICTURES: &[(&str, &str, Screen)] = &[
    ("dashboard-light", "functions", DESK),
    (
        "dashboard-dark",
        "functions",
        Screen {
            is_dark: true,
            ..DESK
        },
    ),
    ("dashboard-details", "functions/shop/catalog", DESK),
    ("dashboard-phone", "functions", PHONE),
];

#[test]
fn pictures_are_small() -> Result<()> {
    let Some(tools) = chromium("pictures_are_small") else {
        return Ok(());
    };
    let stage = stage::start(&stage::shop())?;
    let mut browser = Browser::start(&tools)?;
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/images");
    for (name, page, screen) in PICTURES {
        browser.set_screen(*screen)?;
        browser.open(&format!("http://{}/#/{page}", stage.address))?;
        browser.see("tr", "catalog")?;
        if page.contains('/') {
            browser.see("aside .log", "Scaled")?;
        }
        let screenshot = browser.screenshot()?;
        ensure!(
            screenshot.len() <= BYTES_MAX,
            "{name} has {} bytes",
            screenshot.len()
        );
        if std::env::var_os("SLIMFAAS_PICTURES").is_some() {
            std::fs::create_dir_all(&dir)?;
            let file = dir.join(format!("{name}.webp"));
            std::fs::write(&file, screenshot)?;
            line(file.display());
        }
    }
    Ok(())
}
