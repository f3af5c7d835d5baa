//! Runs the commands of `docs/guides/durable-calls.md` against the example manifest.

use slimfaas_tests::transcript::{Page, Terminal};

use super::*;

pub(super) const MANIFEST: &str = include_str!("../../../../slimfaas.local.yaml");

#[test]
fn commands_print_what_the_guide_shows() -> Result<()> {
    let gateway = Gateway::local_manifest(MANIFEST, &[])?;
    let guide = Page::read("docs/guides/durable-calls.md")?
        .replace("localhost:30021", &gateway.address.to_string());

    let dir = Scratch::new("guide")?;
    Terminal::open(dir.path(), &[])?.follow(&guide)
}
