//! `cargo xtask image`: container images of this repository's binaries, without Docker, as archives
//! for `docker load` and `ctr images import`. `deploy/docker/Dockerfile` builds the same images
//! with Docker.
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
use xtask::binaries::{Build, agent_binary, connector_binary, gateway_binary};
use xtask::cargo::{repository, target_dir};
use xtask::ebpf;
use xtask::packages::{output, run};
use xtask::terminal::line;

/// Image of the container that keeps the namespaces of a pod open.
pub(crate) const PAUSE: &str = "slimfaas-pause:dev";

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ImageName {
    /// The gateway
    #[value(name = "slimfaas")]
    Gateway,
    /// The node agent
    #[value(name = "slimfaas-agent")]
    Agent,
    /// The Kafka connector
    #[value(name = "slimfaas-kafka")]
    Kafka,
    /// The example function
    #[value(name = "slimfaas-example")]
    Example,
    /// The pause container of pods
    #[value(name = "slimfaas-pause")]
    Pause,
}

impl ImageName {
    fn name(self) -> &'static str {
        match self {
            Self::Gateway => "slimfaas",
            Self::Agent => "slimfaas-agent",
            Self::Kafka => "slimfaas-kafka",
            Self::Example => "slimfaas-example",
            Self::Pause => "slimfaas-pause",
        }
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

    /// Entrypoint, default arguments and user. The agent is root: it loads eBPF programs, and
    /// Kubernetes cannot grant capabilities to processes of other users.
    fn process(
        self,
    ) -> (
        &'static [&'static str],
        &'static [&'static str],
        &'static str,
    ) {
        // The UID and GID of distroless images.
        const NONROOT: &str = "65532:65532";
        match self {
            Self::Gateway => (&["/usr/bin/slimfaas"], &["gateway"], NONROOT),
            Self::Agent => (&["/usr/bin/slimfaas-agent"], &["run"], "0:0"),
            Self::Kafka => (&["/usr/bin/slimfaas-kafka"], &[], NONROOT),
            Self::Example => (&["/usr/bin/slimfaas", "example-function"], &[], NONROOT),
            Self::Pause => (&["/pause"], &[], NONROOT),
        }
    }
}

/// Builds the images that tests need. Without a toolchain for eBPF programs, returns the reason
/// instead of the agent's.
pub(crate) fn build_for_tests() -> Result<(Vec<PathBuf>, Option<String>)> {
    let mut names = vec![ImageName::Gateway, ImageName::Example, ImageName::Kafka];
    let no_agent = ebpf::build().err().map(|error| format!("{error:#}"));
    if no_agent.is_none() {
        names.push(ImageName::Agent);
    }
    Ok((build(&names, Build::Release)?, no_agent))
}

/// Builds images with the tag `dev`; returns their archives.
pub(crate) fn build(names: &[ImageName], profile: Build) -> Result<Vec<PathBuf>> {
    build_into(names, profile, &target_dir().join("images"), |name| {
        format!("{name}:dev")
    })
}

/// Builds images in the directory `images`. `reference` adds the registry and the tag to a name.
pub(crate) fn build_into(
    names: &[ImageName],
    profile: Build,
    images: &Path,
    reference: impl Fn(&str) -> String,
) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(images).with_context(|| format!("cannot create {}", images.display()))?;
    let scratch = tempfile::tempdir_in(images)?;
    let scratch = scratch.path();
    let needs_gateway = names
        .iter()
        .any(|name| [ImageName::Gateway, ImageName::Example].contains(name));
    let gateway = needs_gateway.then(|| gateway_binary(profile)).transpose()?;
    let agent = names
        .contains(&ImageName::Agent)
        .then(|| agent_binary(profile))
        .transpose()?;
    let connector = names
        .contains(&ImageName::Kafka)
        .then(|| connector_binary(profile))
        .transpose()?;
    let mut libraries = BTreeSet::new();
    for binary in gateway.iter().chain(&agent) {
        libraries.extend(parse_libraries(&output(Command::new("ldd").arg(binary))?)?);
    }
    // One layer for all images, so that a node stores it once.
    let needs_base = names.iter().any(|name| *name != ImageName::Pause);
    let base = needs_base
        .then(|| base_layer(scratch, &libraries))
        .transpose()?;
    let mut archives = Vec::new();
    for name in names {
        let root = scratch.join(name.name());
        let binary = root.join(name.process().0[0].trim_start_matches('/'));
        fs::create_dir_all(binary.parent().context("a binary has a directory")?)?;
        match name {
            ImageName::Pause => compile_pause(&binary)?,
            ImageName::Gateway | ImageName::Example => strip(gateway.as_ref(), &binary)?,
            ImageName::Kafka => {
                strip(connector.as_ref(), &binary)?;
                // Only this binary needs OpenSSL.
                let own = parse_libraries(&output(Command::new("ldd").arg(&binary))?)?;
                for file in own.difference(&libraries) {
                    copy(
                        Path::new(file),
                        &root.join(file.trim_start_matches('/')),
                        0o755,
                    )?;
                }
            }
            ImageName::Agent => {
                strip(agent.as_ref(), &binary)?;
                copy(&ebpf::build()?, &binary.with_file_name(ebpf::OBJECT), 0o644)?;
            }
        }
        let own = pack_layer(scratch, &root)?;
        let layers: Vec<&str> = base
            .iter()
            .filter(|_| *name != ImageName::Pause)
            .chain([&own])
            .map(|s| &**s)
            .collect();
        archives.push(write_image(
            *name,
            &reference(name.name()),
            scratch,
            &layers,
            images,
        )?);
    }
    Ok(archives)
}

/// Builds the base layer: libraries, users, name resolution and certificates, without a shell or
/// package manager.
fn base_layer(scratch: &Path, libraries: &BTreeSet<String>) -> Result<String> {
    let root = scratch.join("base");
    for file in libraries {
        copy(
            Path::new(file),
            &root.join(file.trim_start_matches('/')),
            0o755,
        )?;
    }
    let certificates = "etc/ssl/certs/ca-certificates.crt";
    if Path::new("/").join(certificates).is_file() {
        copy(
            &Path::new("/").join(certificates),
            &root.join(certificates),
            0o644,
        )?;
    }
    fs::create_dir_all(root.join("etc"))?;
    let users = "root:x:0:0:root:/:/sbin/nologin\nnonroot:x:65532:65532:nonroot:/:/sbin/nologin\n";
    fs::write(root.join("etc/passwd"), users)?;
    fs::write(root.join("etc/group"), "root:x:0:\nnonroot:x:65532:\n")?;
    fs::write(root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
    fs::create_dir(root.join("tmp"))?;
    fs::set_permissions(root.join("tmp"), fs::Permissions::from_mode(0o1777))?;
    pack_layer(scratch, &root)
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

/// Copies a binary without debug information, which is two thirds of it.
pub(crate) fn strip(binary: Option<&PathBuf>, to: &Path) -> Result<()> {
    let binary = binary.context("the binary was not built")?;
    run(Command::new("strip")
        .args(["--strip-debug", "-o"])
        .arg(to)
        .arg(binary))
}

/// Compiles the pause binary, statically linked so that its image needs no base.
fn compile_pause(binary: &Path) -> Result<()> {
    let mut rustc = Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    rustc.args([
        "--edition=2024",
        "-Copt-level=s",
        "-Cpanic=abort",
        "-Cstrip=symbols",
        "-Ccodegen-units=1",
    ]);
    rustc
        .args([
            "-Ctarget-feature=+crt-static",
            "-Crelocation-model=static",
            "-o",
        ])
        .arg(binary);
    run(rustc
        .arg("tests/cluster/pause.rs")
        .current_dir(repository()))
    .context("cannot compile the pause binary: it needs a static C library (libc6-dev)")
}

/// Archives the content of `root` as a layer in `scratch`; returns its digest.
fn pack_layer(scratch: &Path, root: &Path) -> Result<String> {
    let archive = scratch.join("layer");
    pack(root, &["."], &archive)?;
    let digest = sha256(&archive)?;
    fs::rename(&archive, scratch.join(format!("{digest}.tar")))?;
    Ok(digest)
}

pub(crate) fn pack(dir: &Path, files: &[&str], archive: &Path) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.args([
        "--create",
        "--format=ustar",
        "--sort=name",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "--mtime=@0",
    ]);
    run(tar
        .arg("--file")
        .arg(archive)
        .arg("--directory")
        .arg(dir)
        .args(files))
}

fn sha256(file: &Path) -> Result<String> {
    let sum = output(Command::new("sha256sum").arg(file))?;
    Ok(sum.split(' ').next().unwrap_or_default().to_owned())
}

/// Writes an image's archive to the directory `images`.
fn write_image(
    name: ImageName,
    reference: &str,
    scratch: &Path,
    layers: &[&str],
    images: &Path,
) -> Result<PathBuf> {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let (entrypoint, command, user) = name.process();
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "config": {
            "User": user,
            "Env": ["PATH=/usr/bin"],
            "Entrypoint": entrypoint,
            "Cmd": command,
            "WorkingDir": "/",
            "Labels": {
                "org.opencontainers.image.title": name.title(),
                "org.opencontainers.image.version": env!("CARGO_PKG_VERSION"),
                "org.opencontainers.image.licenses": env!("CARGO_PKG_LICENSE"),
            },
        },
        "rootfs": {
            "type": "layers",
            "diff_ids": layers.iter().map(|digest| format!("sha256:{digest}")).collect::<Vec<_>>(),
        },
    });
    fs::write(scratch.join("config"), config.to_string())?;
    let digest = sha256(&scratch.join("config"))?;
    let config = format!("{digest}.json");
    fs::rename(scratch.join("config"), scratch.join(&config))?;
    let layers: Vec<String> = layers
        .iter()
        .map(|digest| format!("{digest}.tar"))
        .collect();
    let manifest = json!([{ "Config": config, "RepoTags": [reference], "Layers": layers }]);
    fs::write(scratch.join("manifest.json"), manifest.to_string())?;
    let files: Vec<&str> = layers
        .iter()
        .map(String::as_str)
        .chain([&*config, "manifest.json"])
        .collect();
    let (partial, archive) = (
        scratch.join("image"),
        images.join(format!("{}.tar", name.name())),
    );
    pack(scratch, &files, &partial)?;
    fs::rename(&partial, &archive)?;
    let mebibytes = fs::metadata(&archive)?.len() as f64 / f64::from(1 << 20);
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

    #[test]
    fn same_sources_give_same_image() {
        let build = || {
            let scratch = tempfile::tempdir().expect("a temporary directory");
            let root = scratch.path().join("root");
            fs::create_dir(&root).expect("a new directory");
            compile_pause(&root.join("pause")).expect("it compiles");
            let layer = pack_layer(scratch.path(), &root).expect("a layer");
            let image = write_image(
                ImageName::Pause,
                PAUSE,
                scratch.path(),
                &[&layer],
                scratch.path(),
            )
            .expect("an image");
            fs::read(image).expect("an archive")
        };
        assert!(build() == build());
    }
}
