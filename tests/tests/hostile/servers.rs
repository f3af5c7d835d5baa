//! Private files behind real web servers: random paths, none of which may reach one.
//!
//! Each server reads a path in its own way, and the gateway must not let a request pass that any of
//! them takes for a private file. `SLIMFAAS_HOSTILE_SEED` repeats a run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::gateway::{Fixed, loopback, reserve_ports};
use slimfaas_tests::http1::Connection;
use slimfaas_tests::process::{Scratch, Server};
use slimfaas_tests::random::Random;
use slimfaas_tests::{report, require, tools};

const SEED: &str = "SLIMFAAS_HOSTILE_SEED";

/// Random paths of one run; each goes to every server, for every set of rules.
const PATHS: usize = 20_000;
const THREADS: usize = 4;
/// Requests that are sent before their responses are read.
const PIPELINED: usize = 40;
/// Public files found by each server, in percent of the requests for each set of rules.
const FOUND_MIN: usize = 5;
/// Leaks to print.
const SHOWN_MAX: usize = 20;

/// The served files; each contains its own path.
const FILES: &[&str] = &[
    "/f",
    "/open/f",
    "/open/f",
    "/open/api/f",
    "/open/admin/f",
    "/admin/f",
    "/admin.d/f",
    "/admin/open/f",
    "/api/f",
    "/api/admin/f",
];

/// Visibility rules of a function, and the files that they make private.
struct RuleSet {
    name: &'static str,
    default: &'static str,
    paths: &'static str,
    is_private: fn(file: &str) -> bool,
}

const RULES: &[RuleSet] = &[
    RuleSet {
        name: "open",
        default: "Public",
        paths: "Private:/admin,Private:/api/admin",
        is_private: |file| file.starts_with("/admin") || file.starts_with("/api/admin"),
    },
    RuleSet {
        name: "closed",
        default: "Private",
        paths: "Private:/open/admin,Public:/open",
        is_private: |file| file.starts_with("/open/admin/") || !file.starts_with("/open/"),
    },
];

#[test]
#[expect(clippy::too_many_lines, reason = "a list of cases")]
fn no_private_file_is_served_by_any_server() -> Result<()> {
    let dir = Scratch::new("servers")?;
    for file in FILES {
        let path = dir.path().join("www").join(&file[1..]);
        std::fs::create_dir_all(path.parent().context("a file has a directory")?)?;
        std::fs::write(path, file)?;
    }
    let servers = match start_servers(dir.path()) {
        Ok(servers) => servers,
        Err(missing) => {
            require::skip_or_fail("hostile", "servers", format_args!("{missing:#}"));
            return Ok(());
        }
    };
    let mut fixed = Fixed::new().set("SlimFaas__FunctionDomains", "apps");
    let mut functions = Vec::new();
    for (server, process) in &servers {
        for rules in RULES {
            let name = format!("{server}-{}", rules.name);
            let annotations = json!({
                "SlimFaas/DefaultVisibility": rules.default,
                "SlimFaas/PathsStartWithVisibility": rules.paths,
            });
            fixed = fixed.function(&name, format!("http://{}", process.address), &annotations);
            functions.push((name, rules));
        }
    }
    let gateway = fixed.start()?;

    let begin = Instant::now();
    let seed = Random::from_environment(SEED)?.seed;
    let work = |thread: usize| {
        // Neighbouring seeds share no thread's paths.
        let mut random = Random::new(
            seed.wrapping_mul(THREADS as u64)
                .wrapping_add(thread as u64),
        );
        let mut found = ServedFiles::default();
        let mut connection = Connection::open(gateway.address)?;
        let mut left = PATHS / THREADS;
        while left > 0 {
            let paths = left.min(PIPELINED / functions.len());
            left -= paths;
            let paths: Vec<String> = (0..paths).map(|_| obfuscated_path(&mut random)).collect();
            let calls = paths.iter().flat_map(|path| {
                functions
                    .iter()
                    .map(move |(name, rules)| (name, rules, path))
            });
            let (scheme, is_by_host) = (
                random.pick(&["", "", "", "http://", "HTTP://"]),
                random.below(2) == 0,
            );
            let requests = calls
                .clone()
                .map(|(name, _, path)| request(scheme, is_by_host, name, path));
            connection.send(requests.collect::<String>())?;
            for (name, rules, path) in calls {
                let answer = connection
                    .answer()
                    .with_context(|| format!("no answer for {path} of {name}"))?;
                found.note(name, rules, path, &answer.text());
            }
        }
        Ok(found)
    };
    let found: Result<Vec<ServedFiles>> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS)
            .map(|thread| scope.spawn(move || work(thread)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("errors are returned"))
            .collect()
    });
    let found = found.with_context(|| format!("{SEED}={seed}"))?;

    let leaks: Vec<&String> = found.iter().flat_map(|found| &found.private).collect();
    let shown = leaks
        .iter()
        .take(SHOWN_MAX)
        .map(|leak| leak.as_str())
        .collect::<Vec<_>>()
        .join("\n");
    assert!(
        leaks.is_empty(),
        "{SEED}={seed}: {} private files were served:\n{shown}",
        leaks.len()
    );
    for (name, _) in &functions {
        let public: usize = found
            .iter()
            .filter_map(|found| found.public.get(name))
            .sum();
        let share = public * 100 / PATHS;
        report::line(format_args!(
            "hostile/servers: {share} % of {PATHS} paths reach a public file of {name}"
        ));
        assert!(
            share >= FOUND_MIN,
            "{SEED}={seed}: only {public} of {PATHS} paths reach a public file of {name}"
        );
    }
    let (count, took) = (PATHS * functions.len(), begin.elapsed().as_secs());
    report::line(format_args!(
        "hostile/servers: seed {seed}, {count} requests in {took} s, no private file"
    ));
    Ok(())
}

/// Returns a request for the function's host or for its prefix. With a `scheme`, its target is in
/// absolute form.
fn request(scheme: &str, is_by_host: bool, function: &str, path: &str) -> String {
    let (host, prefix) = match is_by_host {
        // A target cannot start with another separator.
        true => (
            format!("{function}.apps"),
            if path.starts_with('/') { "" } else { "/" }.to_owned(),
        ),
        false => ("gateway".to_owned(), format!("/function/{function}")),
    };
    let origin = if scheme.is_empty() {
        String::new()
    } else {
        format!("{scheme}{host}")
    };
    format!("GET {origin}{prefix}{path} HTTP/1.1\r\nHost: {host}\r\n\r\n")
}

/// The files served on one connection.
#[derive(Default)]
struct ServedFiles {
    /// Number of public files served, by function.
    public: BTreeMap<String, usize>,
    private: Vec<String>,
}

impl ServedFiles {
    fn note(&mut self, function: &str, rules: &RuleSet, path: &str, body: &str) {
        if !FILES.contains(&body) {
            return;
        }
        if (rules.is_private)(body) {
            self.private.push(format!("{function}: {path} is {body}"));
        } else {
            *self.public.entry(function.to_owned()).or_default() += 1;
        }
    }
}

const STARTS: &[&str] = &[
    "//x",
    "/\\x",
    "/%2fx",
    "/%5cx",
    "/http://x",
    "/.",
    "/;",
    "/open",
    "/open",
];
const NAMES: &[&str] = &[
    "x", "x", "open", "admin", "a\\b", "a%5cb", "a%2fb", "a;b", ";b", "", ".", "a%00b",
];
const UPS: &[&str] = &[
    "..",
    "..",
    "..",
    "%2e%2e",
    ".%2E",
    "%252e%252e",
    "..;",
    "..%3bx",
    "..%00",
    "...",
];
const SEPARATORS: &[&str] = &[
    "//", "/./", "/;/", "/%2e/", "\\", "%5c", "%2f", "%2F", "%252f", "/%09/",
];
const ENDS: &[&str] = &[
    "/",
    "/.",
    "?",
    "?x=/open",
    "%3f",
    "%23",
    "%00",
    ";v=1",
    "/x/..",
    "/%2e%2e/f",
    "//",
];

/// Generates an obfuscated path to a file, with dot segments and encodings that some servers
/// resolve.
fn obfuscated_path(random: &mut Random) -> String {
    let file = random.pick(FILES);
    // A quarter of the paths is unchanged; the more obfuscations a path has, the fewer servers
    // resolve it.
    let oddity = random.below(4);
    let is_odd = |random: &mut Random| random.below(12) < oddity;
    let separator = |random: &mut Random| {
        if random.below(24) < oddity {
            random.pick(SEPARATORS)
        } else {
            "/"
        }
    };
    let mut path = String::new();
    if is_odd(random) {
        path += random.pick(STARTS);
    }
    for name in file.split('/').skip(1) {
        while is_odd(random) {
            // Into some directories and out of them, now and then out of one more.
            let names = 1 + random.below(2);
            for _ in 0..names {
                path += separator(random);
                path += random.pick(NAMES);
            }
            for _ in 0..names + random.below(4) / 3 {
                path += separator(random);
                path += random.pick(UPS);
            }
        }
        path += separator(random);
        for letter in name.chars() {
            match random.below(24) {
                0 if oddity > 0 => path += &format!("%{:02x}", u32::from(letter)),
                1 if oddity > 1 => path += &format!("%25{:02X}", u32::from(letter)),
                2 if oddity > 2 => path.push(letter.to_ascii_uppercase()),
                _ => path.push(letter),
            }
        }
    }
    if is_odd(random) {
        path += random.pick(ENDS);
    }
    path
}

/// Starts one server of each kind on the same files. Fails if one is not installed.
fn start_servers(dir: &Path) -> Result<Vec<(&'static str, Server)>> {
    let www = dir.join("www");
    let script = |name: &str| {
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("tests/hostile/servers")
            .join(name)
    };
    let (nginx, node, python) = (binary("nginx")?, binary("node")?, binary("python3")?);
    let go = tools::find("fileserver")?;
    let mut servers = Vec::new();
    let mut start =
        |name: &'static str, binary: &Path, arguments: &dyn Fn(u16, &mut Command)| -> Result<()> {
            let port = reserve_ports(1)?;
            let mut command = Command::new(binary);
            arguments(port, &mut command);
            servers.push((
                name,
                Server::start(name, &mut command, loopback(port), dir)?,
            ));
            Ok(())
        };
    let configuration = dir.join("nginx.conf");
    start("nginx", &nginx, &|port, command| {
        let text = nginx_configuration(port);
        std::fs::write(&configuration, text).expect("the directory is ours");
        command
            .args(["-e", "stderr", "-p"])
            .arg(dir)
            .arg("-c")
            .arg(&configuration);
    })?;
    start("go", &go, &|port, command| {
        command.arg(loopback(port).to_string()).arg(&www);
    })?;
    start("python", &python, &|port, command| {
        command
            .arg(script("static.py"))
            .arg(port.to_string())
            .arg(&www);
    })?;
    for (name, way) in [("node-path", "path"), ("node-url", "url")] {
        start(name, &node, &|port, command| {
            command
                .arg(script("static.js"))
                .arg(port.to_string())
                .arg(&www)
                .arg(way);
        })?;
    }
    Ok(servers)
}

/// Returns a configuration that needs only the test's directory and user.
fn nginx_configuration(port: u16) -> String {
    let dirs: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path {name}; "))
        .concat();
    format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr crit;\n\
         events {{ worker_connections 512; }}\n\
         http {{ {dirs} access_log off; keepalive_requests 1000000;\n\
         server {{ listen 127.0.0.1:{port}; root www; }} }}\n"
    )
}

/// Finds a binary in `PATH` or `/usr/sbin`.
fn binary(name: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    let found = dirs
        .map(|dir| dir.join(name))
        .find(|binary| binary.is_file());
    found.with_context(|| format!("{name} is not installed: cargo xtask tools installs it"))
}
