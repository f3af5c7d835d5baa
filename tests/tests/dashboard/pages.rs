//! Every page in every layout: no message on the console, no request to anywhere else, nothing cut
//! off, and no finding of axe-core, which checks accessibility.

use anyhow::{Result, ensure};
use slimfaas_tests::external::browser::{Browser, Screen};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::{http1, tools};

use super::stage::{self, Example, shop};
use super::{Dashboard, MANIFEST, chromium, open};

/// Each page with its panel, and a text that appears once it is complete.
const PAGES: &[(&str, &str)] = &[
    ("groups", "Still requested"),
    ("groups/default/intranet", "Members"),
    ("functions", "catalog"),
    ("functions/default/catalog", "What happened"),
    ("functions/default/invoices", "1 dead letter"),
    ("functions/default/wiki", "What happened"),
    ("traffic", "outside"),
    ("queues", "invoices"),
    ("queues/default/invoices", "Dead letters"),
    ("jobs", "import"),
    ("jobs/import", "Runs"),
    ("gateways", "leads"),
    ("api", "serve an OpenAPI document"),
];
pub(super) const SCREENS: &[Screen] = &[
    Screen {
        width: 320,
        height: 640,
        is_dark: false,
    },
    Screen {
        width: 390,
        height: 844,
        is_dark: true,
    },
    Screen {
        width: 768,
        height: 1024,
        is_dark: false,
    },
    Screen {
        width: 1440,
        height: 900,
        is_dark: false,
    },
    Screen {
        width: 1440,
        height: 900,
        is_dark: true,
    },
];

#[test]
fn every_light_page_fits_and_is_accessible() -> Result<()> {
    let screens = SCREENS.iter().filter(|screen| !screen.is_dark);
    check_all_pages("every_light_page_fits_and_is_accessible", screens)
}

#[test]
fn every_dark_page_fits_and_is_accessible() -> Result<()> {
    let screens = SCREENS.iter().filter(|screen| screen.is_dark);
    check_all_pages("every_dark_page_fits_and_is_accessible", screens)
}

fn check_all_pages(test: &str, screens: impl Iterator<Item = &'static Screen>) -> Result<()> {
    let Some(Dashboard {
        mut browser,
        gateway,
        url,
        link,
    }) = open(test, MANIFEST)?
    else {
        return Ok(());
    };
    let axe = match tools::find("axe.js") {
        Ok(path) => std::fs::read_to_string(path)?,
        Err(missing) => {
            skip_or_fail("dashboard", test, missing);
            return Ok(());
        }
    };
    http1::get(gateway.address, "/function/catalog/hello/x")?;
    http1::post(gateway.address, "/async-function/invoices/status/500", b"")?;
    browser.open(&format!("{url}#/queues"))?;
    browser.see(".queues .bad", "1")?;
    for screen in screens {
        browser.set_screen(*screen)?;
        for (page, text) in PAGES {
            // The traffic page shows only recent calls, and a busy machine needs minutes for all
            // pages.
            http1::get(gateway.address, "/function/catalog/hello/x")?;
            browser.open(&link)?;
            browser.evaluate(format!("location.hash = '#/{page}'"))?;
            // The bar also has some of these texts, before the page is there.
            browser.see("main, aside", text)?;
            check(&mut browser, &url, &axe, &format!("{page} on {screen:?}"))?;
        }
    }
    Ok(())
}

#[test]
fn asks_for_a_token() -> Result<()> {
    let Some(Dashboard {
        mut browser,
        gateway,
        url,
        link,
    }) = open("asks_for_a_token", MANIFEST)?
    else {
        return Ok(());
    };
    browser.evaluate("sessionStorage.clear()")?;
    browser.open(&url)?;
    browser.see("h1", "Sign in")?;
    browser.enter("#token", "not the token")?;
    browser.click("main button", "Sign in")?;
    browser.see(".error", "This token is not valid")?;
    let (_, token) = link.split_once("#token=").unwrap_or_default();
    browser.enter("#token", token)?;
    browser.click("main button", "Sign in")?;
    browser.click("nav a", "Functions")?;
    browser.see("tr", "catalog")?;
    // The token must not end up in the browser's history.
    ensure!(
        !browser
            .evaluate("location.href")?
            .to_string()
            .contains(token)
    );
    drop(gateway);
    browser.see("#live", "No connection since")?;
    Ok(())
}

/// Long names and reasons, a thousand functions, and none.
#[test]
fn layout_fits_extreme_content() -> Result<()> {
    let Some(tools) = chromium("layout_fits_extreme_content") else {
        return Ok(());
    };
    let mut browser = Browser::start(&tools)?;
    let long = || {
        shop().into_iter().map(|one| Example {
            name: one.name.repeat(6),
            reason: one.reason.replace(' ', "-"),
            ..one
        })
    };
    let many = (0..1000).flat_map(|index| {
        shop().into_iter().take(1).map(move |one| Example {
            name: format!("f{index}"),
            ..one
        })
    });
    for (functions, text) in [
        (long().collect(), "catalogcatalog"),
        (many.collect(), "Show 200 more"),
        (Vec::new(), "No functions yet"),
    ] {
        let stage = stage::start(&functions)?;
        let url = format!("http://{}/", stage.address);
        for screen in SCREENS {
            browser.set_screen(*screen)?;
            browser.open(&url)?;
            browser.see("main", text)?;
            ensure_clean(&mut browser, &url, &format!("{text} on {screen:?}"))?;
        }
    }
    Ok(())
}

#[test]
fn a_start_within_one_second_hides_no_earlier_replicas() -> Result<()> {
    let Some(tools) = chromium("a_start_within_one_second_hides_no_earlier_replicas") else {
        return Ok(());
    };
    let mut function = shop().remove(0);
    function.steps = &[(30.0, 0, 0, 0), (10.0, 1, 0, 0), (10.0, 1, 1, 0)];
    let stage = stage::start(&[function])?;

    let mut browser = Browser::start(&tools)?;
    browser.open(&format!("http://{}/", stage.address))?;
    browser.see("tr", "invoices")?;

    let label = browser.evaluate("document.querySelector('tr .strip').ariaLabel")?;
    ensure!(label.to_string().contains("asleep for"), "{label}");
    Ok(())
}

fn check(browser: &mut Browser, url: &str, axe: &str, context: &str) -> Result<()> {
    ensure_clean(browser, url, context)?;
    browser.evaluate(format!("{axe};0"))?;
    let findings = "axe.run().then(({ violations }) => violations.map(({ id, nodes }) => [id, nodes.map((node) => node.html)]))";
    let findings = browser.evaluate(findings)?;
    ensure!(
        findings.as_array().is_some_and(Vec::is_empty),
        "{context}: {findings:#}"
    );
    Ok(())
}

pub(super) fn ensure_clean(browser: &mut Browser, url: &str, context: &str) -> Result<()> {
    let problems = browser.problems(url)?;
    ensure!(problems.is_empty(), "{context}: {problems:#?}");
    let surplus = browser.evaluate("document.documentElement.scrollWidth - innerWidth")?;
    ensure!(
        surplus.as_i64().is_some_and(|surplus| surplus <= 0),
        "{context} is {surplus} px too wide"
    );
    Ok(())
}
