//! The client as a separate binary, without a cluster. `e2e::commands` runs it against one.

use std::process::{Command, Output};

fn run(arguments: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_kubectl-slimfaas"))
        .args(arguments.split(' '))
        .env("KUBECONFIG", "absent")
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.."))
        .output()
        .expect("the client starts")
}

#[track_caller]
fn check(arguments: &str, exit_code: i32, expected: &str) {
    let output = run(arguments);
    let printed = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&printed);

    assert!(text.contains(expected), "{arguments}: {text}");
    assert_eq!(output.status.code(), Some(exit_code), "{arguments}: {text}");
}

#[test]
fn has_only_the_commands_for_a_cluster() {
    for command in ["status", "report", "logs", "job", "check", "test"] {
        check(&format!("{command} --help"), 0, "--namespace");
    }
    for command in ["gateway", "local", "store"] {
        check(command, 2, "unrecognized subcommand");
    }
}

#[test]
fn previews_manifests_without_a_cluster() {
    let arguments = "check --file deploy/examples/staging/staging.yaml --as-group -n staging";
    check(arguments, 0, "WOKEN BY SERVICE");
}

#[test]
fn all_flags_share_the_syntax_of_durations() {
    for flag in [
        "wake shop --for",
        "wake shop --timeout",
        "sleep shop --timeout",
        "publish paid --timeout",
        "test --timeout",
    ] {
        for valid in ["90", "90s", "1m30s", "1h"] {
            check(&format!("{flag} {valid} -n shop"), 1, "kubeconfig");
        }
        check(&format!("{flag} soon -n shop"), 2, "invalid value");
    }
}

#[test]
fn never_ignores_a_url_in_favour_of_the_cluster() {
    for option in ["--namespace shop", "--context production"] {
        let arguments = format!("queue purge web --all --yes --url http://127.0.0.1:1 {option}");
        check(&arguments, 1, "cannot be combined with --url");
    }
}

#[test]
fn a_namespace_overrides_the_url_of_the_environment_but_not_an_equal_flag() {
    for (arguments, expected) in [
        ("queue", "no gateway at http://127.0.0.1:1"),
        ("queue -n shop", "kubeconfig"),
        (
            "queue -n shop --url http://127.0.0.1:1",
            "cannot be combined",
        ),
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_kubectl-slimfaas"))
            .args(arguments.split(' '))
            .env("KUBECONFIG", "absent")
            .env("SLIMFAAS_URL", "http://127.0.0.1:1")
            .output()
            .expect("the client starts");

        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains(expected), "{arguments}: {error}");
        assert_eq!(
            error.contains("cannot be combined"),
            arguments.contains("--url"),
            "{arguments}: {error}"
        );
    }
}

/// As in `slimfaas check | head` with `pipefail`.
#[test]
fn a_closed_output_does_not_hide_a_failed_check() {
    let (reader, writer) = std::io::pipe().expect("a pipe opens");
    drop(reader);

    let output = Command::new(env!("CARGO_BIN_EXE_kubectl-slimfaas"))
        .args(["check", "--strict", "--file", "absent.yaml"])
        .stdout(writer)
        .output()
        .expect("the client starts");

    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("the check has failed"), "{error}");
    assert_eq!(output.status.code(), Some(1));
}
