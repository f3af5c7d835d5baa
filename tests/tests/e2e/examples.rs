//! Follows the pages of `deploy/examples`, on top of the quick start's installation.

use anyhow::{Result, ensure};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::transcript::Page;

use super::agents::Agents;
use super::cluster::ClusterAccess;
use super::host::HostPrograms;
use super::quick_start::QuickStart;

#[test]
fn the_webhook_example_works_as_written() -> Result<()> {
    let Some(start) = QuickStart::install("webhook", ClusterAccess::Shared)? else {
        return Ok(());
    };
    let Some(host) = host_programs("webhook") else {
        return Ok(());
    };
    start.copy_manifest("webhook/webhook.yaml", Some(&host))?;
    start.follow(&Page::read("deploy/examples/webhook/README.md")?)
}

/// The examples share a test, because each installation of the agents delays all other tests that
/// need them.
#[test]
fn the_staging_and_private_examples_work_as_written() -> Result<()> {
    let Some(_agents) = Agents::reserve("examples", ClusterAccess::Agents) else {
        return Ok(());
    };
    let Some(mut start) = QuickStart::install("examples", ClusterAccess::Held)? else {
        return Ok(());
    };
    let Some(host) = host_programs("examples") else {
        return Ok(());
    };
    start.clean_up(&["namespace/staging", "pod/client", "pod/intruder"])?;
    start.copy_manifest("staging/staging.yaml", Some(&host))?;
    start.copy_manifest("private/private.yaml", Some(&host))?;

    let private = Page::read("deploy/examples/private/README.md")?;
    let staging = Page::read("deploy/examples/staging/README.md")?;
    let (deployment, rest) = staging.split("## 2. Let the gateway serve the namespace")?;

    // The private example needs the gateway as the quick start leaves it, which step 2 changes.
    in_parallel(
        || start.follow(&deployment),
        || {
            start.add_agents()?;
            start.follow(&private)
        },
    )?;
    start.follow(&rest)
}

/// Finds the programs that replace the examples' images. Returns `None` if the test is skipped.
fn host_programs(test: &str) -> Option<HostPrograms> {
    HostPrograms::find()
        .inspect_err(|error| skip_or_fail("e2e", test, error))
        .ok()
}

fn in_parallel(
    first: impl FnOnce() -> Result<()> + Send,
    second: impl FnOnce() -> Result<()>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let first = scope.spawn(first);
        second()?;
        first.join().expect("following a page does not panic")
    })
}

/// The README's transcript runs as a part of the staging example.
#[test]
fn the_readme_shows_a_part_of_the_staging_example() -> Result<()> {
    let (introduction, _) = Page::read("README.md")?.split("## Try it without a cluster")?;
    let shown = introduction.commands()?;
    let tested = Page::read("deploy/examples/staging/README.md")?.commands()?;

    ensure!(
        tested.windows(shown.len()).any(|part| part == shown),
        "the example does not have these commands and outputs in a row: {shown:#?}"
    );
    Ok(())
}
