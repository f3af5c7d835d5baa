//! The page of groups, with few and with many.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::external::browser::Browser;

use super::pages::{SCREENS, ensure_clean};
use super::{chromium, stage};

/// Returns a preview that is awake for `hours` of each day.
fn preview(index: usize, hours: usize, state: &str, mode: &str) -> Value {
    let name = format!("pr-{index}");
    let day = "0".repeat(hours) + &"9".repeat(24 - hours);
    let requests = |hours: usize| json!({ "CpuHours": hours * 7, "MemoryGibHours": hours * 28 });
    json!({
        "Name": name, "Namespace": name, "Phase": state, "State": state, "Reason": "A reason.",
        "RunMode": mode, "Members": [{ "Name": "web", "State": state }],
        "Mode": mode, "ObservedSeconds": 168 * 3600, "UnobservedSeconds": 0, "Wakes": 7, "WasCalled": true,
        "AsleepSeconds": (24 - hours) * 7 * 3600, "Timeline": day.repeat(7),
        "Released": requests(24 - hours), "Remaining": requests(hours), "Warnings": [],
        "FreedShare": (24 - hours) as f64 / 24.0,
        "KeptAwakeBy": [{ "Cause": "web: GET /health", "Seconds": 3600, "Remedy": "List the monitor." }],
    })
}

#[test]
fn opens_on_3_and_on_300_groups() -> Result<()> {
    let Some(tools) = chromium("opens_on_3_and_on_300_groups") else {
        return Ok(());
    };

    for count in [3, 300] {
        // A page that stayed open would go on polling the former stage.
        let mut browser = Browser::start(&tools)?;
        let mut groups: Vec<_> = (1..count)
            .map(|index| preview(index, index % 12, "Asleep", "Real"))
            .collect();
        groups.push(preview(count, 24, "Awake", "Dry"));
        let never_sleeps = format!("pr-{count}");
        let stage = stage::start_with_groups(&stage::shop(), &groups)?;
        let url = format!("http://{}/", stage.address);

        for screen in SCREENS {
            browser.set_screen(*screen)?;
            browser.open(&url)?;
            let first = browser.see("tr.row:first-child", &never_sleeps)?;
            ensure!(
                first.contains("dry run") && !first.contains("Sleep"),
                "{first}"
            );
            ensure!(browser.evaluate("document.querySelectorAll('.row .strip').length")? == count);
            ensure_clean(&mut browser, &url, &format!("{count} groups on {screen:?}"))?;
        }

        browser.click(".filters a", "Awake 1")?;
        browser.click("tr.row:only-child a span", &never_sleeps)?;
        browser.see("aside section", "List the monitor.")?;

        browser.click(".filters a", &format!("All {count}"))?;
        browser.see("tr.row", "pr-2")?;
        browser.enter("#search", "pr-2/")?;
        browser.see("tr.row:only-child", "pr-2")?;
        ensure_clean(&mut browser, &url, &format!("a search in {count} groups"))?;
    }
    Ok(())
}
