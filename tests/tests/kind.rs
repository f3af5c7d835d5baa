//! Follows `docs/getting-started.md` as written: with the images of the Dockerfile, on kind.
//!
//! It needs Docker, kind, kubectl, Helm, the internet, and sudo without a password. Like a reader,
//! it installs `slimfaas` on the machine and leaves the cluster running, so use a disposable machine:
//!
//! ```sh
//! cargo test --test kind -- --ignored --nocapture
//! ```

mod kind {
    use std::fs;
    use std::path::Path;
    use std::process::Command;

    use anyhow::{Context, Result, bail, ensure};
    use slimfaas_tests::transcript::{Page, Terminal};

    const GUIDE: &str = "docs/getting-started.md";

    #[test]
    #[ignore = "changes the machine; nightly.yml runs it"]
    fn the_quick_start_works_on_kind() -> Result<()> {
        let repository = Path::new(env!("CARGO_MANIFEST_DIR"))
            .parent()
            .context("the tests are in the repository")?;
        let guide = fs::read_to_string(repository.join(GUIDE))?;

        // These commands build the images, and take longer than a transcript allows.
        let status = Command::new("bash")
            .args(["-euxo", "pipefail", "-c", setup_commands(&guide)?])
            .current_dir(repository)
            .status()
            .context("cannot run bash")?;
        ensure!(status.success(), "cannot create the cluster: {status}");

        Terminal::open(repository, &[])?.follow(&Page::read(GUIDE)?)
    }

    /// Returns the guide's `sh` block. All other commands must be in `console` blocks, or they would
    /// not run.
    fn setup_commands(guide: &str) -> Result<&str> {
        let parts: Vec<&str> = guide.split("```sh\n").collect();
        let [_, rest] = parts[..] else {
            bail!("expected one sh block, found {}", parts.len() - 1);
        };

        let (commands, _) = rest.split_once("```").context("the block has no end")?;
        Ok(commands)
    }
}
