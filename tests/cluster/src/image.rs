//! `cargo xtask image`: container images of this repository's binaries for tests, as archives for
//! `docker load` and `ctr images import`. They need neither Docker nor a registry, and contain this
//! machine's libraries. Released images come from `deploy/docker/Dockerfile`.
//!
//! The same sources give the same bytes: owners, times and the order of files are fixed.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use serde_json::json;
use xtask::architecture::Architecture;
use xtask::binaries::{Build, agent_binary, connector_binary, gateway_binary};
use xtask::cargo::{repository, target_dir};
use xtask::ebpf;
use xtask::packages::{output, run};
use xtask::terminal::line;

/// Image of the container that keeps the namespaces of a pod open.
pub(crate) const PAUSE: &str = "slimfaas-pause:dev";

const EXECUTABLE: u32 = 0o755;
const READABLE: u32 = 0o644;
/// The trusted certificates. OpenSSL finds them only through `SSL_CERT_FILE`, since the images lack
/// its own directory.
const CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
/// Lets the loader find libraries outside of its default directories, such as those of a newer GCC.
const LOADER_CACHE: &str = "/etc/ld.so.cache";
/// The UID and GID of distroless images.
const NONROOT: u32 = 65532;
const ROOT: u32 = 0;
/// The default directory of the gateway's store.
const STORE: &str = "var/lib/slimfaas";

const BYTES_PER_MIB: f64 = 1024.0 * 1024.0;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
pub(crate) enum ImageName {
    /// The gateway
    #[value(name = "slimfaas")]
    #[strum(serialize = "slimfaas")]
    Gateway,
    /// The node agent
    #[value(name = "slimfaas-agent")]
    #[strum(serialize = "slimfaas-agent")]
    Agent,
    /// The Kafka connector
    #[value(name = "slimfaas-kafka")]
    #[strum(serialize = "slimfaas-kafka")]
    Kafka,
    /// The example function
    #[value(name = "slimfaas-example")]
    #[strum(serialize = "slimfaas-example")]
    Example,
    /// The pause container of pods
    #[value(name = "slimfaas-pause")]
    #[strum(serialize = "slimfaas-pause")]
    Pause,
}

impl ImageName {
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    fn title(self) -> &'static str {
        match self {
            Self::Gateway => "SlimFaas",
            Self::Agent => "SlimFaas node agent",
            Self::Kafka => "SlimFaas Kafka connector",
            Self::Example => "SlimFaas example function",
            Self::Pause => "SlimFaas pause",
        }
    }

    fn entrypoint(self) -> &'static [&'static str] {
        match self {
            Self::Gateway => &["/usr/bin/slimfaas"],
            Self::Agent => &["/usr/bin/slimfaas-agent"],
            Self::Kafka => &["/usr/bin/slimfaas-kafka"],
            Self::Example => &["/usr/bin/slimfaas", "example-function"],
            Self::Pause => &["/pause"],
        }
    }

    fn default_arguments(self) -> &'static [&'static str] {
        match self {
            Self::Gateway => &["gateway"],
            Self::Agent => &["run"],
            Self::Kafka | Self::Example | Self::Pause => &[],
        }
    }

    /// The agent is root: it loads eBPF programs, and Kubernetes cannot grant capabilities to
    /// processes of other users.
    fn user(self) -> u32 {
        if self == Self::Agent { ROOT } else { NONROOT }
    }

    fn needs_base_layer(self) -> bool {
        self != Self::Pause
    }
}

pub(crate) struct TestImages {
    pub(crate) archives: Vec<PathBuf>,
    /// Why the agent's image could not be built.
    pub(crate) no_agent: Option<String>,
}

/// Builds the images that tests need. Comparisons, which use the `dist` profile, need only two.
pub(crate) fn build_for_tests(profile: Build) -> Result<TestImages> {
    let mut names = vec![ImageName::Gateway, ImageName::Example];
    let mut no_agent = None;
    if matches!(profile, Build::Release) {
        names.push(ImageName::Kafka);
        match ebpf::build() {
            Ok(_) => names.push(ImageName::Agent),
            Err(error) => no_agent = Some(format!("{error:#}")),
        }
    }

    let archives = build(&names, profile)?;
    Ok(TestImages { archives, no_agent })
}

/// Builds images for this machine with the tag `dev`; returns their archives.
pub(crate) fn build(names: &[ImageName], profile: Build) -> Result<Vec<PathBuf>> {
    let contents = ImageContents::find_or_build(names, profile)?;

    let output_dir = &target_dir().join("images");
    fs::create_dir_all(output_dir)
        .with_context(|| format!("cannot create {}", output_dir.display()))?;
    let scratch = tempfile::tempdir_in(output_dir)?;
    let scratch = scratch.path();

    // One layer for all images, so that a node stores it once.
    let mut base_layers = Vec::new();
    if names.iter().any(|name| name.needs_base_layer()) {
        base_layers.push(base_layer(scratch, &contents.base_libraries()?)?);
    }

    let mut archives = Vec::new();
    for &name in names {
        let root = scratch.join(name.name());
        contents.install(name, &root)?;

        let mut layers = Vec::new();
        if name.needs_base_layer() {
            layers.extend_from_slice(&base_layers);
        }
        if name == ImageName::Gateway {
            layers.push(store_layer(scratch)?);
        }
        layers.push(pack_layer(scratch, &root, ".", ROOT)?);

        archives.push(write_image(name, scratch, &layers, output_dir)?);
    }
    Ok(archives)
}

/// The binaries that a set of images needs.
struct ImageContents {
    gateway: Option<PathBuf>,
    agent: Option<PathBuf>,
    connector: Option<PathBuf>,
}

impl ImageContents {
    /// Finds or builds the binaries that these images need.
    fn find_or_build(names: &[ImageName], profile: Build) -> Result<Self> {
        let mut contents = Self {
            gateway: None,
            agent: None,
            connector: None,
        };

        if names.contains(&ImageName::Gateway) || names.contains(&ImageName::Example) {
            contents.gateway = Some(gateway_binary(profile)?);
        }
        if names.contains(&ImageName::Agent) {
            contents.agent = Some(agent_binary(profile)?);
        }
        if names.contains(&ImageName::Kafka) {
            contents.connector = Some(connector_binary(profile)?);
        }
        Ok(contents)
    }

    /// Returns the shared libraries of the gateway and the agent.
    fn base_libraries(&self) -> Result<BTreeSet<String>> {
        let mut libraries = BTreeSet::new();
        for binary in self.gateway.iter().chain(&self.agent) {
            libraries.extend(libraries_of(binary)?);
        }
        Ok(libraries)
    }

    /// Puts the files of an image's top layer below `root`.
    fn install(&self, name: ImageName, root: &Path) -> Result<()> {
        let binary = below(root, name.entrypoint()[0]);
        fs::create_dir_all(binary.parent().context("a binary has a directory")?)?;

        match name {
            ImageName::Pause => compile_pause(&binary)?,
            ImageName::Gateway | ImageName::Example => strip(self.gateway.as_deref(), &binary)?,
            ImageName::Kafka => {
                strip(self.connector.as_deref(), &binary)?;
                // Only this binary needs OpenSSL.
                let libraries = libraries_of(&binary)?;
                for file in libraries.difference(&self.base_libraries()?) {
                    copy(Path::new(file), &below(root, file), EXECUTABLE)?;
                }
            }
            ImageName::Agent => {
                strip(self.agent.as_deref(), &binary)?;
                let object = binary.with_file_name(ebpf::OBJECT);
                copy(&ebpf::build()?, &object, READABLE)?;
            }
        }
        Ok(())
    }
}

/// Returns the location of an image's absolute `path` in the directory `root`.
fn below(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

/// Copies a binary without debug information, which is two thirds of a `dist` build.
fn strip(binary: Option<&Path>, to: &Path) -> Result<()> {
    let binary = binary.context("the binary was not built")?;
    run(Command::new("strip")
        .args(["--strip-debug", "-o"])
        .arg(to)
        .arg(binary))
}

fn libraries_of(binary: &Path) -> Result<BTreeSet<String>> {
    parse_libraries(&output(Command::new("ldd").arg(binary))?)
}

/// Builds the base layer: libraries, users, name resolution and certificates, without a shell or
/// package manager.
fn base_layer(scratch: &Path, libraries: &BTreeSet<String>) -> Result<String> {
    let root = scratch.join("base");
    for file in libraries {
        copy(Path::new(file), &below(&root, file), EXECUTABLE)?;
    }
    for file in [CA_BUNDLE, LOADER_CACHE] {
        if Path::new(file).is_file() {
            copy(Path::new(file), &below(&root, file), READABLE)?;
        }
    }

    fs::create_dir_all(root.join("etc"))?;
    let users = "root:x:0:0:root:/:/sbin/nologin\nnonroot:x:65532:65532:nonroot:/:/sbin/nologin\n";
    fs::write(root.join("etc/passwd"), users)?;
    fs::write(root.join("etc/group"), "root:x:0:\nnonroot:x:65532:\n")?;
    fs::write(root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;

    fs::create_dir(root.join("tmp"))?;
    fs::set_permissions(root.join("tmp"), fs::Permissions::from_mode(0o1777))?;
    pack_layer(scratch, &root, ".", ROOT)
}

/// Builds a layer with only the store's directory, so that a gateway starts without a volume.
fn store_layer(scratch: &Path) -> Result<String> {
    let root = scratch.join("store");
    fs::create_dir_all(root.join(STORE))?;
    pack_layer(scratch, &root, STORE, NONROOT)
}

/// Paths in the output of `ldd`: `name => path (address)`, or `path (address)` for the loader.
fn parse_libraries(listed: &str) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for line in listed.lines().map(str::trim) {
        let location = line
            .split_once(" => ")
            .map_or(line, |(_, location)| location);
        if location == "not found" {
            bail!("a library is missing: {line}");
        }

        let path = location
            .rsplit_once(" (")
            .map_or(location, |(path, _)| path);
        if path.starts_with('/') {
            found.insert(path.to_owned());
        }
    }
    Ok(found)
}

fn copy(from: &Path, to: &Path, mode: u32) -> Result<()> {
    fs::create_dir_all(to.parent().context("a file has a directory")?)?;
    fs::copy(from, to).with_context(|| format!("cannot copy {}", from.display()))?;
    Ok(fs::set_permissions(to, fs::Permissions::from_mode(mode))?)
}

/// Compiles the pause binary, statically linked so that its image needs no base.
fn compile_pause(binary: &Path) -> Result<()> {
    let mut rustc = Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    rustc
        .args(["--edition=2024", "-Copt-level=s", "-Cpanic=abort"])
        .args(["-Cstrip=symbols", "-Ccodegen-units=1"])
        .args(["-Ctarget-feature=+crt-static", "-Crelocation-model=static"])
        .arg("-o")
        .arg(binary)
        .arg("tests/cluster/pause.rs")
        .current_dir(repository());
    run(&mut rustc)
        .context("cannot compile the pause binary: it needs a static C library (libc6-dev)")
}

/// Archives `path`, which is relative to `root`, as a layer in `scratch`; returns its digest.
fn pack_layer(scratch: &Path, root: &Path, path: &str, owner: u32) -> Result<String> {
    let archive = scratch.join("layer");
    pack(root, &[path], owner, &archive)?;
    let digest = sha256(&archive)?;
    fs::rename(&archive, scratch.join(format!("{digest}.tar")))?;
    Ok(digest)
}

fn pack(dir: &Path, files: &[&str], owner: u32, archive: &Path) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--format=ustar", "--sort=name"]);
    tar.args([format!("--owner={owner}"), format!("--group={owner}")]);
    tar.args(["--numeric-owner", "--mtime=@0"]);
    tar.arg("--file").arg(archive);
    tar.arg("--directory").arg(dir).args(files);
    run(&mut tar)
}

fn sha256(file: &Path) -> Result<String> {
    let sum = output(Command::new("sha256sum").arg(file))?;
    Ok(sum.split(' ').next().unwrap_or_default().to_owned())
}

/// Returns the OCI configuration of an image whose layers have these digests.
fn image_config(name: ImageName, layer_digests: &[String]) -> serde_json::Value {
    let diff_ids: Vec<_> = layer_digests
        .iter()
        .map(|digest| format!("sha256:{digest}"))
        .collect();

    json!({
        "architecture": Architecture::HOST.name(),
        "os": "linux",
        "config": {
            "User": format!("{0}:{0}", name.user()),
            "Env": ["PATH=/usr/bin", format!("SSL_CERT_FILE={CA_BUNDLE}")],
            "Entrypoint": name.entrypoint(),
            "Cmd": name.default_arguments(),
            "WorkingDir": "/",
            "Labels": {
                "org.opencontainers.image.title": name.title(),
                "org.opencontainers.image.version": env!("CARGO_PKG_VERSION"),
                "org.opencontainers.image.licenses": env!("CARGO_PKG_LICENSE"),
            },
        },
        "rootfs": { "type": "layers", "diff_ids": diff_ids },
    })
}

/// Writes an image's archive to the directory `output_dir`.
fn write_image(
    name: ImageName,
    scratch: &Path,
    layer_digests: &[String],
    output_dir: &Path,
) -> Result<PathBuf> {
    // Like the layers, the configuration is named after its digest.
    let temporary_config = scratch.join("config");
    fs::write(
        &temporary_config,
        image_config(name, layer_digests).to_string(),
    )?;
    let digest = sha256(&temporary_config)?;
    let config_file = format!("{digest}.json");
    fs::rename(&temporary_config, scratch.join(&config_file))?;

    let layer_files: Vec<_> = layer_digests
        .iter()
        .map(|layer| format!("{layer}.tar"))
        .collect();
    let reference = format!("{}:dev", name.name());
    let manifest =
        json!([{ "Config": config_file, "RepoTags": [reference], "Layers": layer_files }]);
    fs::write(scratch.join("manifest.json"), manifest.to_string())?;

    let mut files: Vec<&str> = layer_files.iter().map(String::as_str).collect();
    files.extend([&*config_file, "manifest.json"]);

    // Pack under a temporary name, so that a reader never sees an incomplete archive.
    let partial_archive = scratch.join("image");
    let archive = output_dir.join(format!("{}.tar", name.name()));
    pack(scratch, &files, ROOT, &partial_archive)?;
    fs::rename(&partial_archive, &archive)?;

    let mebibytes = fs::metadata(&archive)?.len() as f64 / BYTES_PER_MIB;
    line(&format!(
        "{reference} {mebibytes:.1} MiB sha256:{digest} {}",
        archive.display()
    ));
    Ok(archive)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_libraries_and_loader() {
        let listed = "\tlinux-vdso.so.1 (0x00007fff)\n\
            \tlibc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x00007f02)\n\
            \t/lib64/ld-linux-x86-64.so.2 (0x00007f03)\n";

        let found = parse_libraries(listed).expect("all are there");
        assert_eq!(
            Vec::from_iter(found),
            [
                "/lib/x86_64-linux-gnu/libc.so.6",
                "/lib64/ld-linux-x86-64.so.2"
            ]
        );
        parse_libraries("\tlibmissing.so => not found\n").expect_err("one is missing");
    }

    fn build_pause_image() -> Vec<u8> {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let root = scratch.path().join("root");
        fs::create_dir(&root).expect("a new directory");
        compile_pause(&root.join("pause")).expect("it compiles");

        let layer = pack_layer(scratch.path(), &root, ".", ROOT).expect("a layer");
        let image = write_image(ImageName::Pause, scratch.path(), &[layer], scratch.path())
            .expect("an image");
        fs::read(image).expect("an archive")
    }

    #[test]
    fn same_sources_give_same_image() {
        assert!(build_pause_image() == build_pause_image());
    }
}
