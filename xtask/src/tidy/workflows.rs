//! Rules for GitHub's workflows that actionlint lacks: actions are pinned, and self-hosted runners
//! get neither unreviewed code nor credentials.

use super::Finding;

const COMMIT_LENGTH: usize = 40;

/// Triggers and grants that a workflow with a self-hosted runner must not have. Tests run as root
/// there, and the machine outlives the job.
const HOSTED_ONLY: &[&str] = &[
    "pull_request",
    "merge_group",
    "workflow_call",
    "secrets.",
    ": write",
];

pub(super) fn check(file: &str, text: &str, findings: &mut Vec<Finding>) {
    if !file.starts_with(".github/workflows/") {
        return;
    }

    let lines = (1..)
        .zip(text.lines().map(str::trim_start))
        .filter(|(_, line)| !line.starts_with('#'));
    let is_self_hosted = lines.clone().any(|(_, line)| line.contains("self-hosted"));

    for (number, line) in lines {
        if let Some((_, action)) = line.split_once("uses: ")
            && !is_pinned(action)
        {
            let message = "pin the action: `uses: NAME@FULL_COMMIT # vVERSION`".to_owned();
            findings.push(Finding::at(file, number, message));
        }

        if is_self_hosted && HOSTED_ONLY.iter().any(|word| line.contains(word)) {
            let message = "is not allowed in a workflow with a self-hosted runner".to_owned();
            findings.push(Finding::at(file, number, message));
        }
    }
}

/// Returns whether the value of `uses` is a file of this repository, or a commit with its version.
fn is_pinned(action: &str) -> bool {
    if action.starts_with("./") {
        return true;
    }

    let Some((_, reference)) = action.split_once('@') else {
        return false;
    };
    let Some((commit, _version)) = reference.split_once(" # v") else {
        return false;
    };
    commit.len() == COMMIT_LENGTH && commit.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_accepts(workflow: &str, expected: bool) {
        let mut findings = Vec::new();
        check(".github/workflows/test.yml", workflow, &mut findings);
        assert_eq!(findings.is_empty(), expected, "{findings:?}");
    }

    #[test]
    fn accepts_only_pinned_actions() {
        let commit = "0a".repeat(20);
        check_accepts(&format!("- uses: a/b@{commit} # v1.2.3"), true);
        check_accepts("uses: ./.github/workflows/ci.yml", true);
        check_accepts(&format!("- uses: a/b@{commit}"), false);
        check_accepts("- uses: a/b@v1", false);
        check_accepts("- uses: a/b@0a0a0a0 # v1.2.3", false);
        check_accepts("- uses: docker://alpine", false);
    }

    #[test]
    fn keeps_pull_requests_and_credentials_from_self_hosted_runners() {
        check_accepts("on: schedule\nruns-on: [self-hosted]", true);
        check_accepts("on: pull_request\n# not self-hosted", true);
        check_accepts("on: pull_request\nruns-on: [self-hosted]", false);
        check_accepts("contents: write\nruns-on: [self-hosted]", false);
        check_accepts("runs-on: [self-hosted]\nA: ${{ secrets.A }}", false);
    }
}
