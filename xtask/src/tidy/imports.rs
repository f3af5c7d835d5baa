//! The direction of the gateway's imports, which of its modules are pure, and who may know a heavy dependency.

use super::Finding;
use super::source::{NamedPath, Token, paths, production_tokens};

/// The directories of the gateway (and the files beside them), from the ground up. Each imports only what stands before it, so
/// there is no cycle between them.
const ORDER: &[&str] = &[
    "clock",
    "model",
    "signal",
    "drain",
    "workers",
    "resources",
    "readiness",
    "net",
    "config",
    "identity",
    "budget",
    "events",
    "table",
    "state",
    "peer",
    "telemetry",
    "proxy",
    "lending",
    "store",
    "bodies",
    "cluster",
    "scaler",
    "history",
    "queue",
    "jobs",
    "kafka",
    "openapi",
    "api",
    "agent",
    "example",
    "app",
    "bin",
];

/// Decisions: values in, values out, the same on every node and in every simulation. They import only each other.
const PURE: &[&str] = &[
    "agent::desired",
    "agent::knowledge",
    "api::stream::diff",
    "api::stream::rates",
    "bodies::wire",
    "cluster::seen_runs",
    "events::cloud_event",
    "events::name",
    "events::prefer",
    "identity",
    "jobs::actions",
    "jobs::quantity",
    "jobs::resolve",
    "kafka::lanes",
    "kafka::progress",
    "kafka::record",
    "kafka::verdict",
    "kafka::wake",
    "lending::wire",
    "model",
    "openapi::convert",
    "openapi::document",
    "openapi::filter",
    "openapi::merge",
    "openapi::parts",
    "peer::digest",
    "peer::frame",
    "peer::inbox",
    "peer::outbox",
    "proxy::visibility",
    "scaler::decide",
    "scaler::demand",
    "scaler::depends",
    "scaler::explain",
    "scaler::forecast",
    "scaler::schedule",
    "scaler::triggers",
    "state",
    "telemetry::trace",
];

/// Words that no pure module contains.
const IMPURE_WORDS: &[(&str, &str)] = &[
    ("async", "waits for nothing"),
    ("await", "waits for nothing"),
    ("HashMap", "has an order: use BTreeMap"),
    ("HashSet", "has an order: use BTreeSet"),
    ("tokio", "does no I/O"),
    ("hyper", "does no I/O"),
    ("rand", "is not random"),
];

/// Paths that no pure module names; what is below them is covered too.
const IMPURE_PATHS: &[&str] =
    &["std::fs", "std::env", "std::process", "std::thread", "std::net::TcpStream", "std::net::TcpListener"];

/// The parts of `clock` that are values. Everything else of it reads a clock.
const CLOCK_VALUES: &[&str] = &["Tick", "Instant"];

/// Heavy dependencies, each with the one module that knows it. A trailing `*` stands for any rest.
const OWNERS: &[(&str, &str)] = &[
    ("aya*", "agent"),
    ("curve25519_dalek", "peer::noise"),
    ("hyper_rustls", "net::https"),
    ("k8s_openapi", "cluster::kube"),
    ("kube", "cluster::kube"),
    ("openraft*", "store::raft"),
    ("opentelemetry*", "telemetry"),
    ("prometheus", "telemetry"),
    ("prost", "telemetry::otlp"),
    ("rdkafka", "bin::slimfaas-kafka"),
    ("redb", "store::raft"),
    ("ring", "bodies::folder"),
    ("rustls", "net::https"),
    ("serde_saphyr", "cluster::local"),
    ("snow", "peer::noise"),
];

/// The gateway's source directory, as git names it.
pub(crate) const GATEWAY_SOURCE: &str = "slimfaas-gateway/src/";

/// Everything that `file` of the gateway (a path below the repository's root) names and should not.
pub(crate) fn check(file: &str, text: &str, findings: &mut Vec<Finding>) {
    let Some(module) = module_of(file) else { return };
    let tokens = production_tokens(text);
    for path in &paths(&tokens) {
        let named = absolute(&module, path);
        let problem = import_problem(&module, &named)
            .or_else(|| owner_problem(&module, &named))
            .or_else(|| is_pure(&module).then(|| impurity(&module, &named)).flatten());
        findings.extend(problem.map(|problem| Finding::at(file, path.line, problem)));
    }
    if is_pure(&module) {
        findings.extend(tokens.iter().filter_map(|token| impure_word(file, &module, token)));
    }
}

/// Rows of the tables above that name modules which are not there.
pub(crate) fn check_rows(files: &[String], findings: &mut Vec<Finding>) {
    let rows = ORDER.iter().chain(PURE).chain(OWNERS.iter().map(|(_, owner)| owner));
    for module in rows {
        let path = format!("{GATEWAY_SOURCE}{}", module.replace("::", "/"));
        if !files.iter().any(|file| *file == format!("{path}.rs") || file.starts_with(&format!("{path}/"))) {
            findings.push(Finding::of("xtask/src/tidy/imports.rs", format!("names `{module}`, which does not exist")));
        }
    }
}

/// `slimfaas-gateway/src/proxy/slot.rs` → `proxy::slot`. `None` for files outside, for `lib.rs` and for test modules.
fn module_of(file: &str) -> Option<String> {
    let path = file.strip_prefix(GATEWAY_SOURCE)?.strip_suffix(".rs")?;
    let is_test = path.split('/').any(|part| part == "tests" || part.ends_with("_tests"));
    (path != "lib" && !is_test).then(|| path.replace('/', "::"))
}

/// The path seen from the crate's root (`crate::table::view`), with `self` and `super` resolved; others as they are.
fn absolute(module: &str, path: &NamedPath) -> Vec<String> {
    let segments = &path.segments;
    match &*segments[0] {
        // The binaries see the library as another crate.
        "slimfaas_gateway" => [&["crate".to_owned()], &segments[1..]].concat(),
        "self" | "super" => {
            let mut base: Vec<&str> = module.split("::").collect();
            let steps = segments.iter().take_while(|segment| matches!(&***segment, "self" | "super"));
            let (ups, total) = steps.fold((0, 0), |(ups, total), step| (ups + usize::from(step == "super"), total + 1));
            base.truncate(base.len().saturating_sub(ups));
            let base = std::iter::once("crate").chain(base).map(str::to_owned);
            base.chain(segments[total..].iter().cloned()).collect()
        }
        _ => segments.clone(),
    }
}

fn import_problem(module: &str, named: &[String]) -> Option<String> {
    let target = named.get(1).filter(|_| named[0] == "crate")?;
    let own = module.split("::").next()?;
    let place = |name: &str| ORDER.iter().position(|listed| *listed == name);
    let Some(place_of_own) = place(own) else {
        return Some(format!("`{own}` has no place in the order of imports (xtask/src/tidy/imports.rs)"));
    };
    // What is not listed is an item of the crate's root, or missing, which the compiler reports.
    let is_above = place(target).is_some_and(|place| place > place_of_own);
    is_above.then(|| format!("`{own}` may not import `{}`, which stands above it", named[1..].join("::")))
}

fn owner_problem(module: &str, named: &[String]) -> Option<String> {
    let krate = &named[0];
    let (_, owner) = OWNERS.iter().find(|(pattern, _)| matches_crate(pattern, krate))?;
    (!is_within(module, owner)).then(|| format!("only `{owner}` may know the crate `{krate}`"))
}

fn matches_crate(pattern: &str, krate: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(start) => krate == start || krate.strip_prefix(start).is_some_and(|rest| rest.starts_with('_')),
        None => krate == pattern,
    }
}

fn impure_word(file: &str, module: &str, token: &Token) -> Option<Finding> {
    let (word, why) = IMPURE_WORDS.iter().find(|(word, _)| *word == token.text)?;
    Some(Finding::at(file, token.line, format!("pure module `{module}` contains `{word}`: it {why}")))
}

fn impurity(module: &str, named: &[String]) -> Option<String> {
    let joined = named.join("::");
    // With `use crate::clock`, a call reads `clock::now()`.
    let clock = named.iter().position(|segment| segment == "clock").filter(|at| *at <= 1);
    let reads_clock = clock.is_some_and(|at| named.get(at + 1).is_none_or(|item| !CLOCK_VALUES.contains(&&**item)));
    if reads_clock || IMPURE_PATHS.iter().any(|impure| is_within(&joined, impure)) {
        return Some(format!("pure module `{module}` names `{joined}`"));
    }
    if named.len() >= 2 && named.last().is_some_and(|last| last == "now") {
        return Some(format!("pure module `{module}` reads a clock (`{joined}`)"));
    }
    let own = joined.strip_prefix("crate::").filter(|_| clock.is_none())?;
    (!is_pure(own) && !is_within(own, module)).then(|| format!("pure module `{module}` imports `{own}`, which is not"))
}

fn is_pure(module: &str) -> bool {
    PURE.iter().any(|pure| is_within(module, pure))
}

/// Whether `module` is `area` or below it.
fn is_within(module: &str, area: &str) -> bool {
    module.strip_prefix(area).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The findings about `code` in `module` (`proxy/slot`), without their file name.
    #[track_caller]
    fn check_module(module: &str, code: &str, expected: &[&str]) {
        let file = format!("{GATEWAY_SOURCE}{module}.rs");
        let mut findings = Vec::new();
        check(&file, code, &mut findings);
        let found: Vec<String> =
            findings.iter().map(|finding| finding.to_string().replace(&format!("{file}:"), "")).collect();
        assert_eq!(found, expected, "{module}: {code}");
    }

    #[test]
    fn a_dir_does_not_import_one_above_it() {
        for (module, code, named) in [
            ("proxy/wake", "use crate::cluster::Cluster;", "cluster::Cluster"),
            ("proxy/upstream", "use super::super::store::raft::Peer;", "store::raft::Peer"),
            ("model/spec", "use crate::{clock::Tick, table::Table};", "table::Table"),
            ("config/env", "fn f() { crate::app::App::new(); }", "app::App::new"),
            // `queue` imports `store`: this would close a cycle.
            ("store/raft/log", "use crate::queue::worker::Worker;", "queue::worker::Worker"),
        ] {
            let dir = module.split('/').next().unwrap();
            let problem = format!("1: `{dir}` may not import `{named}`, which stands above it");
            let mut findings = Vec::new();
            check(&format!("{GATEWAY_SOURCE}{module}.rs"), code, &mut findings);
            assert!(findings[0].to_string().ends_with(&problem), "{module}: {findings:?}");
        }
        check_module(
            "novel",
            "use crate::model::spec::FunctionSpec;",
            &["1: `novel` has no place in the order of imports (xtask/src/tidy/imports.rs)"],
        );
    }

    #[test]
    fn what_stands_below_may_be_imported() {
        check_module("proxy/slot", "use crate::table::{Table, view::View}; use super::rejection::Rejection;", &[]);
        check_module("proxy/slot", "use crate::clock::{self, Tick}; fn f() { clock::now(); }", &[]);
        check_module("scaler/decide", "use crate::scaler::schedule::next; use crate::clock::Tick;", &[]);
        check_module("app", "use crate::{agent, cluster::kube, proxy, store::raft};", &[]);
        check_module("bin/slimfaas", "use slimfaas_gateway::app; use slimfaas_gateway::config::Config;", &[]);
        check_module("proxy/slot", "#[cfg(test)]\nmod tests { use crate::cluster::fixed; }", &[]);
        check_module("proxy/slot/tests", "use crate::cluster::fixed;", &[]);
        check_module("lib", "pub mod agent;", &[]);
    }

    #[test]
    fn heavy_crates_have_one_importer() {
        for (module, code, owner, krate) in [
            ("app", "use openraft::Raft;", "store::raft", "openraft"),
            ("store", "fn f(x: redb::Database) {}", "store::raft", "redb"),
            ("cluster", "use kube::Client;", "cluster::kube", "kube"),
            ("proxy", "use opentelemetry_sdk::metrics;", "telemetry", "opentelemetry_sdk"),
            ("api", "fn f() { prometheus::gather(); }", "telemetry", "prometheus"),
        ] {
            check_module(module, code, &[&format!("1: only `{owner}` may know the crate `{krate}`")]);
        }
        check_module("agent", "use aya::maps::HashMap;", &[]);
        check_module("cluster/kube/watch", "use k8s_openapi::api; use kube::Api;", &[]);
        check_module("proxy", "use opentelemetryish::X; const KUBE: usize = kube_name;", &[]);
    }

    #[test]
    fn pure_modules_stay_pure() {
        for (module, code, problem) in [
            ("model/path", "use std::collections::HashMap;", "contains `HashMap`: it has an order: use BTreeMap"),
            ("scaler/decide", "async fn f() {}", "contains `async`: it waits for nothing"),
            ("scaler/decide", "use crate::table::Table;", "imports `table::Table`, which is not"),
            ("state/queue/plan", "use crate::clock;", "names `crate::clock`"),
            ("state/queue/plan", "use crate::clock::utc;", "names `crate::clock::utc`"),
            ("state/entry", "fn f() { std::fs::read(p); }", "names `std::fs::read`"),
            ("state", "fn f() { let now = Instant::now(); }", "reads a clock (`Instant::now`)"),
        ] {
            check_module(module, code, &[&format!("1: pure module `{}` {problem}", module.replace('/', "::"))]);
        }
        check_module("scaler/schedule", "use crate::clock::{Instant, Tick}; fn f(now: Instant) { /* HashMap */ }", &[]);
        check_module("scaler", "async fn run() {}", &[]);
    }

    #[test]
    fn a_row_without_its_module_is_found() {
        let files: Vec<String> = ORDER.iter().map(|module| format!("{GATEWAY_SOURCE}{module}.rs")).collect();
        let mut findings = Vec::new();
        check_rows(&files, &mut findings);
        let missing = |module: &str| findings.iter().any(|finding| finding.message.contains(&format!("`{module}`")));
        assert!(missing("store::raft") && !missing("store"));
    }
}
