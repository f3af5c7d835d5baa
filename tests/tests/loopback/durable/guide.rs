//! Runs the commands of `docs/guides/durable-calls.md` against the example manifest.

use std::process::Command;

use slimfaas_tests::process;

use super::*;

pub(super) const MANIFEST: &str = include_str!("../../../../slimfaas.local.yaml");
const GUIDE: &str = include_str!("../../../../docs/guides/durable-calls.md");

const SEPARATOR: &str = "<next command>";

/// Returns whether `text` is `pattern`, in which `…` stands for anything.
fn matches(pattern: &str, text: &str) -> bool {
    match pattern.split_once('…') {
        None => pattern == text,
        Some((start, rest)) => text.strip_prefix(start).is_some_and(|text| {
            (0..=text.len()).any(|at| text.get(at..).is_some_and(|text| matches(rest, text)))
        }),
    }
}

#[test]
fn commands_print_what_the_guide_shows() -> Result<()> {
    let (gateway, scratch) = (
        Gateway::local_manifest(MANIFEST, &[])?,
        Scratch::new("guide")?,
    );
    let blocks = GUIDE
        .split("```console")
        .skip(1)
        .filter_map(|rest| rest.split("\n```").next());
    let text = blocks
        .collect::<String>()
        .replace("\\\n", "")
        .replace("localhost:30021", &gateway.address.to_string());
    let steps: Vec<_> = text
        .split("\n$ ")
        .skip(1)
        .map(|step| step.split_once('\n').unwrap_or((step, "")))
        .collect();
    let script: String = steps
        .iter()
        .map(|(command, _)| format!("{command}\necho '{SEPARATOR}'\n"))
        .collect();
    let (succeeded, output) = process::run(
        "guide",
        Command::new("sh").args(["-ec", &script]),
        LIMIT,
        scratch.path(),
    )?;
    assert!(succeeded && steps.len() > 10, "{output}");
    for ((command, expected), printed) in steps.iter().zip(output.split(SEPARATOR)) {
        assert!(
            matches(expected.trim(), printed.trim()),
            "{command}\nprinted: {printed}\nexpected: {expected}"
        );
    }
    Ok(())
}
