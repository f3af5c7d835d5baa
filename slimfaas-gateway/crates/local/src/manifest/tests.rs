//! Tests of loading manifests from files.

use std::sync::atomic::{AtomicU32, Ordering};

use proptest::prelude::*;

use super::*;

/// A temporary directory.
struct Files {
    directory: PathBuf,
}

impl Files {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let directory =
            std::env::temp_dir().join(format!("slimfaas-manifest-{}-{number}", std::process::id()));
        fs::create_dir_all(directory.join("sub")).unwrap();
        Self { directory }
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.directory.join(name);
        fs::write(&path, text).unwrap();
        path
    }

    /// Formats problems without the directory.
    fn messages(&self, problems: &[Problem]) -> Vec<String> {
        let directory = format!("{}/", self.directory.display());
        problems
            .iter()
            .map(|problem| problem.to_string().replace(&directory, ""))
            .collect()
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn env(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect()
}

/// Loads `text`; returns problems without the directory.
fn load_text(text: &str) -> Result<(Manifest, Vec<String>), Vec<String>> {
    let files = Files::new();
    let file = files.write("m.yaml", text);
    let variables = env(&[("SET", "5100"), ("SECRET", "hunter2")]);

    match load(&[file], &[], &variables) {
        Ok((manifest, warnings)) => Ok((manifest, files.messages(&warnings))),
        Err(problems) => Err(files.messages(&problems)),
    }
}

#[test]
fn empty_manifest_has_the_documented_defaults() {
    let (manifest, warnings) = load_text("").unwrap();

    assert_eq!(warnings, Vec::<String>::new());
    assert_eq!(manifest.name, "slimfaas-local");
    assert_eq!(manifest.entrypoint_port, 30020);
    assert_eq!(manifest.node_http_port, 30021);
    assert_eq!(manifest.raft_port, 3262);
    assert_eq!(manifest.log_level, None);
    assert_eq!(manifest.process_ports, 5000..=5999);
    assert!(manifest.state.persistent);
    assert!(
        manifest
            .state
            .directory
            .ends_with(".slimfaas/slimfaas-local")
    );
    assert!(manifest.functions.is_empty());
    assert!(manifest.processes.is_empty());
}

#[test]
fn function_has_the_documented_defaults() {
    let text = "functions: {fib: {command: [x], annotations: {SlimFaas/Function: true}}}";
    let (manifest, _) = load_text(text).unwrap();

    let function = &manifest.functions["fib"];
    let FunctionRuntime::Processes(launch) = &function.runtime else {
        panic!("processes")
    };
    assert_eq!(launch.command, ["x"]);
    assert_eq!(function.shutdown, None);
    let health = Health {
        path: None,
        period: Duration::from_secs(1),
        timeout: Duration::from_secs(2),
        startup_timeout: Duration::from_secs(120),
    };
    assert_eq!(function.health, health);
}

#[test]
fn reads_every_key_in_any_case() {
    let text = "
schemaversion: 1
NAME: shop
Cluster:
  Nodes: 1
  EntrypointPort: 31000
  nodehttpportbase: 31001
  raftPortBase: 31002
  nodeLogLevel: debug
processPorts: {from: '${SET}', to: 5200}
state: {mode: Ephemeral, directory: sub}
functions:
  fib-1:
    command: [./fib, '--port={port}', '$${HOME}', '${SECRET}']
    workingDirectory: sub
    annotations:
      SlimFaas/Function: 'TRUE'
      SlimFaas/ReplicasMin: 2
      SlimFaas/DependsOn: 'processes:db.1,dbg'
    environment: {VERSION: 1.10, URL: 'http://localhost:{port}', EMPTY: '', GONE: ~}
    health: {path: '/h?x={replica}', periodSeconds: 3, timeoutSeconds: 4, startupTimeoutSeconds: 5}
    shutdown: {timeoutSeconds: 9}
  dbg: {debugUrl: 'http://[::1]:5005/', annotations: {SlimFaas/Function: 'true'}}
processes:
  db.1: {command: [db], port: 5432, restartPolicy: ONFAILURE}
  x: {command: [x], port: AUTO}
";

    let (manifest, warnings) = load_text(text).unwrap();

    assert_eq!(warnings, Vec::<String>::new());
    assert_eq!(manifest.entrypoint_port, 31000);
    assert_eq!(manifest.node_http_port, 31001);
    assert_eq!(manifest.raft_port, 31002);
    assert_eq!(manifest.process_ports, 5100..=5200);
    assert_eq!(manifest.log_level, Some("debug"));
    assert!(!manifest.state.persistent);
    assert!(manifest.state.directory.ends_with("sub"));

    let function = &manifest.functions["fib-1"];
    let FunctionRuntime::Processes(launch) = &function.runtime else {
        panic!("processes")
    };
    assert_eq!(
        launch.command,
        ["./fib", "--port={port}", "${HOME}", "hunter2"]
    );
    assert!(launch.directory.is_absolute());
    assert!(launch.directory.ends_with("sub"));
    assert_eq!(
        launch.environment,
        env(&[
            ("EMPTY", ""),
            ("URL", "http://localhost:{port}"),
            ("VERSION", "1.10")
        ])
    );

    assert_eq!(function.spec.replicas_min, 2);
    assert_eq!(function.health.path.as_deref(), Some("/h?x={replica}"));
    assert_eq!(
        function.shutdown,
        Some(Shutdown {
            path: "/shutdown".into(),
            timeout: Duration::from_secs(9)
        })
    );

    assert_eq!(
        manifest.functions["dbg"].runtime,
        FunctionRuntime::External(Address::Socket("[::1]:5005".parse().unwrap()))
    );

    assert_eq!(manifest.processes["db.1"].port, ProcessPort::Fixed(5432));
    assert_eq!(
        manifest.processes["db.1"].restart,
        ProcessRestart::OnFailure
    );
    assert_eq!(manifest.processes["x"].port, ProcessPort::Auto);
    assert_eq!(manifest.processes["x"].restart, ProcessRestart::Always);
}

/// Expects exactly these problems.
fn fails(text: &str, expected: &[&str]) {
    assert_eq!(load_text(text).unwrap_err(), expected, "{text}");
}

#[test]
fn problems_of_functions_name_position_and_allowed_values() {
    fn function(rest: &str) -> String {
        format!(
            "functions: {{fib: {{command: [x], annotations: {{SlimFaas/Function: 'true'}}, \
             {rest}}}}}"
        )
    }

    fails(
        &function("health: {path: health}"),
        &[
            "m.yaml:1 functions.fib.health.path: \"health\" is not a URL path: start it with / \
             and percent-encode what is not ASCII",
        ],
    );
    fails(
        &function("health: {periodSeconds: 0}"),
        &[
            "m.yaml:1 functions.fib.health.periodSeconds: \"0\" is not a whole number from 1 to \
             86400",
        ],
    );
    fails(
        &function("debugUrl: 'https://localhost:1'"),
        &[
            "m.yaml:1 functions.fib.debugUrl: must be an absolute http URL with a port and no \
             path, such as http://localhost:5005",
        ],
    );
    fails(
        &function("workingDirectory: nowhere"),
        &[
            "m.yaml:1 functions.fib.workingDirectory: there is no such directory; it is relative \
             to the first manifest file",
        ],
    );

    fails(
        "functions: {fib: {}}",
        &[
            "m.yaml:1 functions.fib.command: a command is required: a list of the binary and its \
             arguments, run without a shell",
            "m.yaml:1 functions.fib.annotations: SlimFaas/Function: \"true\" is required",
        ],
    );
    fails(
        "functions: {fib: {command: x, annotations: {SlimFaas/Function: 'true'}}}",
        &["m.yaml:1 functions.fib.command: must be a list of values"],
    );
    fails(
        "functions: {F: {command: [x], annotations: {SlimFaas/Function: 'true'}}}",
        &[
            "m.yaml:1 functions.F: functions are named by 3 to 63 lower-case letters, digits, \
             `_` and `-`",
        ],
    );

    fails(
        "processes: {redis: {command: [x]}}\nfunctions: {fib: {command: [x], annotations: \
         {SlimFaas/Function: 'true', SlimFaas/DependsOn: 'processes:redi'}}}",
        &[
            "m.yaml:2 functions.fib.annotations.SlimFaas/DependsOn: there is no process \"redi\" \
             under processes; did you mean redis?",
        ],
    );
}

#[test]
fn other_problems_name_position_and_allowed_values() {
    fails(
        "cluster: {nodes: 3, nodeHttpPortBase: 30018}",
        &["m.yaml:1 cluster.nodeHttpPortBase: 30020 is cluster.entrypointPort already"],
    );
    fails(
        "cluster: {nodes: 4}",
        &[r#"m.yaml:1 cluster.nodes: "4" is not a whole number from 1 to 3"#],
    );
    fails(
        "cluster: {nodeLogLevel: eror}",
        &[
            "m.yaml:1 cluster.nodeLogLevel: \"eror\" is not one of Trace, Debug, Information, \
             Warning, Error, Critical, None; did you mean Error?",
        ],
    );

    fails(
        "cluster: {entrypointPort: 5500}",
        &["m.yaml:1 cluster.entrypointPort: 5500 is inside of processPorts; move one of them"],
    );
    fails(
        "cluster: {raftPortBase: 30020}",
        &["m.yaml:1 cluster.raftPortBase: 30020 is cluster.entrypointPort already"],
    );
    fails(
        "processPorts: {from: 6000, to: 5100}",
        &["m.yaml:1 processPorts: from (6000) is above to (5100)"],
    );

    fails(
        "schemaVersion: 2",
        &[r#"m.yaml:1 schemaVersion: "2" is not a whole number from 1 to 1"#],
    );
    fails(
        "processes: {db: {command: [x], port: no}}",
        &[
            "m.yaml:1 processes.db.port: must be `auto` or a port from 1 to 65535; leave it out \
             for a process without a port",
        ],
    );
}

#[test]
fn messages_do_not_contain_values_of_variables() {
    fails(
        "cluster: {nodes: '${SECRET}', raftPortBase: '${MISSING}'}",
        &[
            "m.yaml:1 cluster.raftPortBase: variable MISSING is not set: set it in the \
             environment or in a file given with --env-file",
        ],
    );
    fails(
        "cluster: {nodes: '${SECRET}'}",
        &[r#"m.yaml:1 cluster.nodes: "${SECRET}" is not a whole number from 1 to 3"#],
    );
    fails(
        "cluster: {allowedOrigins: ['http://a', '${SECRET} /']}",
        &[
            "m.yaml:1 cluster.allowedOrigins: \"${SECRET} /\" is invalid or has no effect with the \
             values of its variables, which are not shown",
        ],
    );
}

#[test]
fn only_the_last_value_of_a_key_is_checked() {
    let files = Files::new();
    let base = files.write("base.yaml", "name: ${MISSING}\ncluster: {nodes: 8}");
    let over = files.write("over.yaml", "name: a\ncluster:\n  NODES: 9");

    let problems = load(&[base, over], &[], &env(&[])).unwrap_err();

    assert_eq!(
        files.messages(&problems),
        [r#"over.yaml:3 cluster.nodes: "9" is not a whole number from 1 to 3"#]
    );
}

#[test]
fn reports_problems_of_all_files_at_once() {
    let files = Files::new();
    let one = files.write(
        "one.yaml",
        "name: '!'\nfunctions:\n  fib:\n    comand: [x]\n",
    );
    let two = files.write("two.yaml", "a: [\n");
    let env_file = files.write("x.env", "nonsense\n");
    let missing = files.directory.join("missing.yaml");

    let problems = load(&[one, two, missing], &[env_file], &env(&[])).unwrap_err();

    let messages: Vec<String> = problems.iter().map(ToString::to_string).collect();
    for part in [
        "one.yaml:4 functions.fib.comand",
        "two.yaml:1",
        "missing.yaml: there is no such file",
        "x.env:1",
    ] {
        assert!(
            messages.iter().any(|problem| problem.contains(part)),
            "{part} in {messages:#?}"
        );
    }
}

#[test]
fn the_gateways_load_without_the_variables_of_other_sections() {
    let files = Files::new();
    let file = files.write(
        "m.yaml",
        "state: {directory: '${STATE}'}\n\
         functions: {orders: {command: ['${UNSET}']}}\n\
         jobs: {report: {command: ['${UNSET}']}}\n\
         processes: {db: {command: ['${UNSET}']}}\n",
    );

    let manifest = load_gateways(&file, &env(&[("STATE", "kept")])).unwrap();

    assert!(manifest.state.directory.ends_with("kept"));
    assert!(load_gateways(&file, &env(&[])).is_err());
}

#[test]
fn overlays_and_env_files_apply_in_order() {
    let files = Files::new();
    let base = files.write(
        "base.yaml",
        "name: a\nfunctions: {fib: {command: ['${A}', '${B}', '${C}'], annotations: \
         {SlimFaas/Function: 'true'}}}\n",
    );
    let over = files.write(
        "over.yaml",
        "functions: {fib: {environment: {X: y}}}\nname: b\n",
    );
    let first = files.write("1.env", "A=1\nB=1\nC=1\n");
    let second = files.write("2.env", "B=2\nC=2\n");

    let (manifest, _) = load(&[base, over], &[first, second], &env(&[("C", "3")])).unwrap();

    let FunctionRuntime::Processes(launch) = &manifest.functions["fib"].runtime else {
        panic!("processes")
    };
    assert_eq!(manifest.name, "b");
    assert_eq!(launch.command, ["1", "2", "3"]);
    assert_eq!(launch.environment, env(&[("X", "y")]));
}

#[test]
fn manifest_can_refer_to_the_running_binary() {
    let text = "functions: {fib: {command: ['${SLIMFAAS_EXE}'], annotations: {SlimFaas/Function: \
                'true'}}}";
    let (manifest, _) = load_text(text).unwrap();
    let FunctionRuntime::Processes(launch) = &manifest.functions["fib"].runtime else {
        panic!("processes")
    };
    assert_eq!(
        launch.command,
        [std::env::current_exe().unwrap().display().to_string()]
    );
}

#[test]
fn reads_jobs() {
    let text = "jobs: {report: {command: [x], ttlSecondsAfterFinished: 5, restartPolicy: \
                OnFailure, resources: {limits: {cpu: 1}}, annotations: {SlimFaas/Job: 'true', \
                SlimFaas/NumberParallelJob: '2', SlimFaas/DefaultVisibility: x}}}";

    let (manifest, warnings) = load_text(text).unwrap();

    let spec = &manifest.jobs["report"].spec;
    assert_eq!(spec.concurrency, 2);
    assert_eq!(spec.ttl_seconds, 5);
    assert_eq!(spec.backoff_limit, 1);
    assert_eq!(spec.restart_policy.as_str(), "OnFailure");
    let found = "found \"x\"; allowed: Public or Private; used instead: Private";
    assert_eq!(
        warnings,
        [format!(
            "m.yaml:1 jobs.report.annotations.SlimFaas/DefaultVisibility: {found}"
        )]
    );

    fails(
        "jobs: {report: {command: [x], backoffLimit: -1}}",
        &["m.yaml:1 jobs.report.backoffLimit: \"-1\" is not a whole number from 0 to 4294967295"],
    );
    let problems = load_text("jobs: {report: {command: [x]}, r: {command: [x]}}").unwrap_err();
    assert_eq!(
        problems,
        [
            "m.yaml:1 jobs.r: jobs are named by 3 to 30 lower-case letters, digits, `_` and `-`",
            "m.yaml:1 jobs.r.annotations: SlimFaas/Job: \"true\" is required",
            "m.yaml:1 jobs.report.annotations: SlimFaas/Job: \"true\" is required",
        ]
    );
}

#[test]
fn invalid_annotation_is_a_warning() {
    let text = "functions: {fib: {command: [x], annotations: {SlimFaas/Function: 'true', \
                SlimFaas/ReplicasMin: many}}}";
    let (manifest, warnings) = load_text(text).unwrap();

    assert_eq!(manifest.functions["fib"].problems.len(), 1);
    assert_eq!(warnings.len(), 1);
    assert!(
        warnings[0].starts_with("m.yaml:1 functions.fib.annotations.SlimFaas/ReplicasMin: "),
        "{warnings:?}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 512,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn loader_accepts_any_text_without_panic(text in "[ -~\n\t]{0,200}") {
        let _ = load_text(&text);
    }

    /// Builds the input from pieces of the schema, to get past the parser.
    #[test]
    fn loader_accepts_any_pieces_of_the_schema_without_panic(
        pieces in prop::collection::vec(prop::sample::select(vec![
            "functions:", "fib:", "command:", "[x]", "health:", "path:", "/h", "{", "}", "[", "]",
            ",", "\n", "\n  ", "\n    ", "~", "${A}", "$", "- ", "&a ", "*a", "!!int ",
            "annotations:", "SlimFaas/Function:", "'true'", "processes:", "port:", "auto", "99999",
            "-1", "<<:", "cluster:", "nodes:", "jobs:", "debugUrl:", "http://[",
        ]), 0..40)
    ) {
        let _ = load_text(&pieces.join(" "));
    }
}
