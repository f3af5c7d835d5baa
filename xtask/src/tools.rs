//! `cargo xtask tools`: the conformance suites, checkers and servers that black-box suites run, at
//! pinned versions in a cache outside `target/`. `slimfaas_tests::tools` finds them there.

mod prebuilt;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use clap::ValueEnum;

use crate::cargo::{cargo, repository};
use crate::packages::{self, GoBuild, build_go, run};
use crate::terminal::{line, progress};

/// Environment variable that overrides the tools directory.
pub const DIR: &str = "SLIMFAAS_TOOLS";

/// Binaries built from Go modules: name, directory below `xtask/tools`, package, optimization.
const GO_TOOLS: &[(&str, &str, &str, GoBuild)] = &[
    // Linearizability checker of the crash suite.
    ("historycheck", "porcupine", ".", GoBuild::Optimized),
    // Server behind the gateway in the hostile suite.
    ("fileserver", "fileserver", ".", GoBuild::Quick),
    // OpenTelemetry Collector, for the loopback suite.
    ("otelcol", "collector", ".", GoBuild::Quick),
    // The PromQL engine of Prometheus, as a reference for the evaluator of scaling triggers.
    ("promqlcheck", "promql", ".", GoBuild::Quick),
    // Needs a module: `go install` rejects it because its release predates Go modules.
    (
        "h2spec",
        "h2spec",
        "github.com/summerwind/h2spec/cmd/h2spec",
        GoBuild::Quick,
    ),
];

/// Directories below `xtask/tools` with the Python packages of applications, their clients and
/// Schemathesis. They are pinned separately, since they share dependencies.
const PYTHON_ENVIRONMENTS: &[&str] = &["applications", "groups", "playwright", "schemathesis"];

/// Installs a tool at the given path.
type Installer = fn(&Path) -> Result<()>;

/// Tools with an installer of their own: name, directory below `xtask/tools`, installer.
const OTHER_TOOLS: &[(&str, &str, Installer)] = &[
    ("axe.js", "axe", install_axe),
    ("hikari", "hikari", install_hikari),
    ("kafka", "kafka", install_kafka),
    ("wstest", "autobahn", build_autobahn),
];

/// Binaries that the black-box suites run or that build the Kafka connector, each with its Debian
/// package.
const BINARIES: &[(&str, &str)] = &[
    ("chromium", "chromium"),
    ("curl", "curl"),
    ("etcd", "etcd-server"),
    ("g++", "g++"),
    ("haproxy", "haproxy"),
    ("ip", "iproute2"),
    ("make", "make"),
    ("nft", "nftables"),
    ("mkfs.ext4", "e2fsprogs"),
    ("mount", "mount"),
    ("nginx", "nginx"),
    ("pkg-config", "pkg-config"),
    ("promtool", "prometheus"),
    ("sidekiq", "ruby-sidekiq"),
    ("ssh", "openssh-client"),
    ("sysctl", "procps"),
    ("valgrind", "valgrind"),
];
/// A header of `libssl-dev`, which the Kafka connector is built against.
const OPENSSL_HEADER: &str = "/usr/include/openssl/ssl.h";
/// A header of libcurl, by architecture. Without it, the Kafka connector is built without OAuth.
const CURL_HEADERS: &[&str] = &[
    "/usr/include/x86_64-linux-gnu/curl/curl.h",
    "/usr/include/aarch64-linux-gnu/curl/curl.h",
];
/// Directories of libfaketime, by architecture.
const FAKETIME_DIRS: &[&str] = &[
    "/usr/lib/x86_64-linux-gnu/faketime",
    "/usr/lib/aarch64-linux-gnu/faketime",
];

/// The tools that the presubmit does without. They are most of the downloads and builds.
const NOT_IN_PRESUBMIT: &[&str] = &[
    "argocd",
    "axe.js",
    "chromium",
    "docker-compose",
    "dockerd",
    "fileserver",
    "gitea",
    "h2spec",
    "haproxy",
    "hikari",
    "historycheck",
    "kafka",
    "libfaketime",
    "mongod",
    "nginx",
    "postgres",
    "promqlcheck",
    "python-applications",
    "python-playwright",
    "sidekiq",
    "valgrind",
    "valkey-server",
    "wstest",
];

/// The tools of a tier of tests.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ToolSet {
    /// The tools of `test --part presubmit`
    Presubmit,
    /// The tools of `test --all`
    All,
}

impl ToolSet {
    fn contains(self, tool: &str) -> bool {
        self == Self::All || !NOT_IN_PRESUBMIT.contains(&tool)
    }
}

/// Returns the directory of the tools. Their binaries are in its `bin`.
pub fn dir() -> Result<PathBuf> {
    packages::cache_dir(DIR, "slimfaas-tools")
}

/// Returns the path of a prebuilt tool such as `kubectl`, and installs it first if necessary.
pub fn ensure_prebuilt(name: &str) -> Result<PathBuf> {
    prebuilt::install(&dir()?, name)
}

/// Returns the path of cargo-fuzz, and builds it first if necessary. Only `cargo xtask test --soak`
/// needs it.
pub fn cargo_fuzz() -> Result<PathBuf> {
    let dir = dir()?;
    let mut install = cargo(&[
        "install",
        "cargo-fuzz@0.13.2",
        "--locked",
        "--debug",
        "--root",
    ]);
    run(install.arg(&dir).env_remove("CARGO_TARGET_DIR")).context("cannot install cargo-fuzz")?;
    Ok(dir.join("bin/cargo-fuzz"))
}

/// Builds the tools that are written in Go, if they are missing or outdated.
pub fn install_go_tools(set: ToolSet) -> Result<()> {
    let sources = repository().join("xtask/tools");
    for (name, module, package, build) in GO_TOOLS {
        if set.contains(name) {
            install_go(name, &sources.join(module), package, *build)?;
        }
    }
    Ok(())
}

/// Installs the tools that package managers provide, if they are missing or outdated.
pub fn install_packages(set: ToolSet) -> Result<()> {
    // Only root can install Debian packages. Without them, the tests that need them report what is
    // missing.
    if rustix::process::geteuid().is_root() {
        packages::install("the black-box suites", || missing_debian_packages(set))?;
        if set.contains("dockerd") {
            install_docker()?;
        }
    }

    for prebuilt::Tool { name, .. } in prebuilt::TOOLS {
        if set.contains(name) {
            let binary = ensure_prebuilt(name)?;
            line(&format!("{name}: {}", binary.display()));
        }
    }

    let sources = repository().join("xtask/tools");
    for environment in PYTHON_ENVIRONMENTS {
        let name = format!("python-{environment}");
        let sources = sources.join(environment);
        if set.contains(&name) {
            install(&name, &sources, |binary| {
                install_python(binary, &sources, environment)
            })?;
        }
    }

    for (name, dir, installer) in OTHER_TOOLS {
        if set.contains(name) {
            install(name, &sources.join(dir), installer)?;
        }
    }
    Ok(())
}

fn missing_debian_packages(set: ToolSet) -> Vec<&'static str> {
    let mut binaries = BINARIES.to_vec();
    binaries.retain(|(name, _)| set.contains(name));

    let mut missing = packages::missing(&binaries);
    if set.contains("libfaketime") && !FAKETIME_DIRS.iter().any(|dir| Path::new(dir).is_dir()) {
        missing.push("libfaketime");
    }
    if !Path::new(OPENSSL_HEADER).is_file() {
        missing.push("libssl-dev");
    }
    if !CURL_HEADERS.iter().any(|file| Path::new(file).is_file()) {
        missing.push("libcurl4-openssl-dev");
    }
    missing
}

/// Unpacks Debian's Docker engine and client, unless the machine has an engine. An installed package
/// would start its service, whose packet filter rules drop the traffic of the test cluster.
fn install_docker() -> Result<()> {
    const DEPENDENCIES: &[(&str, &str)] = &[
        ("containerd", "containerd"),
        ("dmsetup", "dmsetup"),
        ("iptables", "iptables"),
    ];

    let bin_dir = dir()?.join("bin");
    if packages::find("dockerd").is_some() || bin_dir.join("dockerd").is_file() {
        return Ok(());
    }
    packages::install("Docker", || packages::missing(DEPENDENCIES))?;

    let unpacked = dir()?.join("docker");
    fs::create_dir_all(&unpacked)?;
    let download = "apt-get download docker.io && dpkg-deb --extract ./*.deb . && rm ./*.deb";
    run(Command::new("sh")
        .args(["-c", download])
        .current_dir(&unpacked))?;

    fs::create_dir_all(&bin_dir)?;
    let search_path = format!("'{0}/usr/bin:{0}/usr/sbin'", unpacked.display());
    for name in ["docker", "dockerd"] {
        let script =
            format!("#!/bin/sh\nexport PATH={search_path}:\"$PATH\"\nexec {name} \"$@\"\n");
        write_executable(&bin_dir.join(name), &script)?;
    }
    Ok(())
}

fn write_executable(path: &Path, script: &str) -> Result<()> {
    fs::write(path, script)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    Ok(())
}

/// Installs the accessibility checker axe-core as the single file `script`.
fn install_axe(script: &Path) -> Result<()> {
    let sources = repository().join("xtask/tools/axe");
    let dir = dir()?.join("axe.build");
    fs::create_dir_all(&dir)?;
    for name in ["package.json", "package-lock.json"] {
        fs::copy(sources.join(name), dir.join(name))?;
    }

    run(Command::new("npm")
        .args([
            "ci",
            "--silent",
            "--ignore-scripts",
            "--no-audit",
            "--no-fund",
        ])
        .current_dir(&dir))?;
    fs::copy(dir.join("node_modules/axe-core/axe.min.js"), script)?;
    Ok(())
}

/// Downloads the dependencies in the `pom.xml` of the tool `name` into an empty directory, and
/// returns that directory.
fn download_jars(name: &str) -> Result<PathBuf> {
    const COPY: &str = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies";
    let jars = dir()?.join(format!("{name}.jars"));
    if jars.is_dir() {
        fs::remove_dir_all(&jars)?;
    }

    let mut maven = Command::new("mvn");
    maven
        .args(["--quiet", "--batch-mode", COPY])
        .arg(format!("-DoutputDirectory={}", jars.display()));
    run(maven
        .arg("--file")
        .arg(repository().join(format!("xtask/tools/{name}/pom.xml"))))?;
    Ok(jars)
}

/// Installs a web application with a HikariCP pool as `binary`, whose argument is a JDBC URL.
fn install_hikari(binary: &Path) -> Result<()> {
    let jars = download_jars("hikari")?;
    let class_path = format!("{0}:{0}/*", jars.display());

    run(Command::new("javac")
        .args(["-cp", &class_path, "-d"])
        .arg(&jars)
        .arg(repository().join("xtask/tools/hikari/Entries.java")))?;

    let script = format!("#!/bin/sh\nexec java -cp '{class_path}' Entries \"$@\"\n");
    write_executable(binary, &script)
}

/// Installs Kafka's broker and tools as `binary`, which runs one of their Java classes. It logs to
/// standard error if `KAFKA_LOG_LEVEL` is set.
fn install_kafka(binary: &Path) -> Result<()> {
    let jars = download_jars("kafka")?;
    let logging = "-Dorg.slf4j.simpleLogger.defaultLogLevel=${KAFKA_LOG_LEVEL:-off}";
    let script = format!(
        "#!/bin/sh\nexec java --enable-native-access=ALL-UNNAMED {logging} \
         $KAFKA_OPTS -cp '{}/*' \"$@\"\n",
        jars.display()
    );
    write_executable(binary, &script)
}

/// Installs `package` of the Go module in `module` as `name`, if it is missing or outdated.
pub fn install_go(name: &str, module: &Path, package: &str, build: GoBuild) -> Result<PathBuf> {
    install(name, module, |binary| {
        build_go(module, package, build, "", binary, None)
    })
}

/// Runs `build` unless it has already succeeded with the current `sources`.
fn install(name: &str, sources: &Path, build: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let dir = dir()?;
    let binary = dir.join("bin").join(name);
    let stamp = dir.join(format!("{name}.recipe"));

    let recipe = concatenate_files(sources)?;
    let is_current = fs::read_to_string(&stamp).is_ok_and(|installed| installed == recipe);
    if !is_current || !binary.is_file() {
        progress(&format!("installing {name}"));
        fs::create_dir_all(dir.join("bin"))?;
        build(&binary).with_context(|| format!("cannot install {name}"))?;
        // Written last, so that an interrupted installation is repeated.
        fs::write(&stamp, recipe)?;
    }

    line(&format!("{name}: {}", binary.display()));
    Ok(binary)
}

/// Returns the contents of the files in `dir`, in the order of their names.
fn concatenate_files(dir: &Path) -> Result<String> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        files.push(entry?.path());
    }
    files.sort();

    let mut contents = String::new();
    for file in files {
        contents.push_str(&fs::read_to_string(file)?);
    }
    Ok(contents)
}

/// Installs the `requirements.txt` of `sources` into an empty directory for the tool `name`, and
/// returns that directory. The file must list all transitive dependencies.
fn pip_install(python: &Path, sources: &Path, name: &str) -> Result<PathBuf> {
    let packages_dir = dir()?.join(format!("{name}.build/packages"));
    if packages_dir.is_dir() {
        fs::remove_dir_all(&packages_dir)?;
    }

    let mut pip = Command::new(python);
    pip.args([
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--no-deps",
        "--requirement",
    ]);
    pip.arg(sources.join("requirements.txt"))
        .arg("--target")
        .arg(&packages_dir);
    // Silences the end-of-support warnings of Python 2.
    pip.env("PYTHONWARNINGS", "ignore")
        .env("PIP_NO_PYTHON_VERSION_WARNING", "1");
    run(&mut pip)?;
    Ok(packages_dir)
}

/// Installs `binary`, which runs Python with the packages of `sources` on its module path.
fn install_python(binary: &Path, sources: &Path, name: &str) -> Result<()> {
    // The interpreter itself: tests run it without `PATH`, where a version manager's shim fails.
    let python = packages::output(
        Command::new("python3").args(["-c", "import sys; print(sys.executable)"]),
    )?;
    let python = python.trim();
    let packages = pip_install(Path::new(python), sources, name)
        .context("the web applications need Python 3.15 with pip")?;

    let script = format!(
        "#!/bin/sh\nexport PYTHONPATH='{}'${{PYTHONPATH:+:$PYTHONPATH}}\nexec '{python}' -B \"$@\"\n",
        packages.display()
    );
    write_executable(binary, &script)
}

/// Installs Autobahn's test suite, which needs Python 2, as `binary`, and its echo server `wsecho`
/// beside it.
fn build_autobahn(binary: &Path) -> Result<()> {
    let python = python2()?;
    let sources = repository().join("xtask/tools/autobahn");
    let packages = pip_install(&python, &sources, "wstest")?;
    let echo = binary.with_file_name("wsecho.py");
    fs::copy(sources.join("wsecho.py"), &echo)?;

    let client = "from autobahntestsuite.wstest import run; run()";
    let server = format!("execfile(\"{}\")", echo.display());
    for (name, code) in [("wstest", client), ("wsecho", &*server)] {
        // `site` makes namespace packages importable, which PYTHONPATH does not.
        let script = format!(
            "#!/bin/sh\nexec '{}' -B -c 'import site, sys; site.addsitedir(\"{}\"); \
             sys.argv[0] = \"{name}\"; {code}' \"$@\"\n",
            python.display(),
            packages.display(),
        );
        write_executable(&binary.with_file_name(name), &script)?;
    }

    run(Command::new(binary).arg("--help").stdout(Stdio::null()))
}

/// Finds Python 2.7 with pip, on `PATH` or in pyenv.
fn python2() -> Result<PathBuf> {
    let mut candidates = vec![PathBuf::from("python2.7"), PathBuf::from("python2")];
    let pyenv = packages::path_variable("PYENV_ROOT")
        .or_else(|| Some(packages::path_variable("HOME")?.join(".pyenv")));
    if let Some(versions) = pyenv.and_then(|root| fs::read_dir(root.join("versions")).ok()) {
        let pythons = versions
            .flatten()
            .filter(|entry| entry.file_name().to_string_lossy().starts_with("2.7."));
        candidates.extend(pythons.map(|entry| entry.path().join("bin/python2.7")));
    }

    for python in candidates {
        if packages::output(Command::new(&python).args(["-m", "pip", "--version"])).is_ok() {
            return Ok(python);
        }
    }
    bail!("Autobahn's test suite needs Python 2.7 with pip; install it with `pyenv install 2.7.18`")
}
