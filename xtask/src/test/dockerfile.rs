//! `cargo xtask test --soak dockerfile-amd64 dockerfile-arm64`: builds every image of the
//! Dockerfile, and runs tests against them.
//!
//! It uses buildah, and the base images that `xtask/stand-ins.sh` makes, so it needs neither a
//! Docker engine nor a registry. The images and the build cache stay in the target directory.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use xtask::architecture::Architecture;
use xtask::cargo::{in_repository, repository, target_dir};
use xtask::packages;

use super::nextest::{Nextest, Provision};

const DOCKERFILE: &str = "deploy/docker/Dockerfile";
const GATEWAY: &str = "slimfaas";
/// The default directory of the gateway's store.
const STORE: &str = "var/lib/slimfaas";
/// The user of the gateway's image.
const NONROOT: u32 = 65532;

/// The Dockerfile's targets, each with the binary in its `/usr/bin`.
const IMAGES: [(&str, &str); 4] = [
    (GATEWAY, GATEWAY),
    ("slimfaas-agent", "slimfaas-agent"),
    ("slimfaas-kafka", "slimfaas-kafka"),
    ("slimfaas-example", GATEWAY),
];

const DISTROLESS: [&str; 2] = [
    "gcr.io/distroless/cc-debian12",
    "gcr.io/distroless/cc-debian12:nonroot",
];

/// The e2e tests that run with the images of the host's architecture: the quick start and the
/// examples.
const ON_THE_CLUSTER: &str = "test(/^e2e::quick_start::/)";
/// The loopback tests that run with the emulated gateway: synchronous and queued calls. Local mode
/// is left out, since its gateway executes its own binary, which the host's kernel cannot run.
const EMULATED: &str = "test(/^loopback::forwarding::/) \
    | test(/^loopback::asynchronous::(a_request_is|retries_|replays_|every_accepted)/)";

/// Builds the images for one architecture, and tests them.
pub(super) fn check(nextest: &Nextest, architecture: Architecture) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "needs root");
    packages::install("the test of the Dockerfile", || {
        packages::missing(&[
            ("buildah", "buildah"),
            ("mmdebstrap", "mmdebstrap"),
            ("qemu-aarch64", "qemu-user"),
        ])
    })?;

    let builder = ImageBuilder::new(architecture)?;
    builder.make_stand_ins()?;
    for (image, binary) in IMAGES {
        builder.build(image)?;

        // The loader fails if the image lacks a library.
        let launcher = builder.write_launcher(image, binary)?;
        packages::run(Command::new(launcher).arg("--help"))?;
    }

    let store = fs::metadata(builder.root(GATEWAY).join(STORE)).context(STORE)?;
    ensure!(store.uid() == NONROOT, "the gateway cannot write {STORE}");

    if architecture == Architecture::HOST {
        let images =
            IMAGES.map(|(image, _)| format!("--image={}", builder.archive(image).display()));
        let options = images.each_ref().map(String::as_str);

        let gateway = builder.root(GATEWAY).join("usr/bin").join(GATEWAY);
        let arguments = ["--test=e2e", "--filterset", ON_THE_CLUSTER];
        nextest.run(&gateway, &arguments, &[Provision::Cluster(&options)])
    } else {
        let arguments = ["--test=loopback", "--filterset", EMULATED];
        nextest.run(&builder.launcher(GATEWAY), &arguments, &[])
    }
}

/// Runs buildah with a storage and a cache of its own.
struct ImageBuilder {
    architecture: Architecture,
    dir: PathBuf,
}

impl ImageBuilder {
    fn new(architecture: Architecture) -> Result<Self> {
        let dir = target_dir().join("dockerfile");
        fs::create_dir_all(dir.join("tmp"))?;
        fs::create_dir_all(dir.join(architecture.name()))?;

        let storage = format!(
            "[storage]\ndriver = \"overlay\"\ngraphroot = \"{0}/storage\"\nrunroot = \"{0}/run\"\n",
            dir.display()
        );
        fs::write(dir.join("storage.conf"), storage)?;
        Ok(Self { architecture, dir })
    }

    fn command(&self, program: &str) -> Command {
        let mut command = in_repository(Path::new(program));
        // buildah keeps cache mounts below `TMPDIR`.
        command
            .env("CONTAINERS_STORAGE_CONF", self.dir.join("storage.conf"))
            .env("TMPDIR", self.dir.join("tmp"));
        command
    }

    fn make_stand_ins(&self) -> Result<()> {
        const SCRIPT: &str = "xtask/stand-ins.sh";

        let dockerfile = fs::read_to_string(repository().join(DOCKERFILE))?;
        let rust = dockerfile
            .split_whitespace()
            .find(|word| word.starts_with("rust:"))
            .context("the Dockerfile names no Rust image")?;
        // A new stand-in would invalidate all cached layers.
        if packages::output(self.command("buildah").args(["images", rust])).is_err() {
            packages::run(self.command(SCRIPT).args(["rust", rust]))?;
        }

        // These replace the stand-ins of the other architecture, which have the same names.
        for image in DISTROLESS {
            let arguments = ["distroless", image, self.architecture.name()];
            packages::run(self.command(SCRIPT).args(arguments))?;
        }
        Ok(())
    }

    /// Builds a target of the Dockerfile into [`Self::archive`] and [`Self::root`], with the tag
    /// that the e2e tests use.
    fn build(&self, image: &str) -> Result<()> {
        let reference = format!("{image}:dev");
        let root = self.root(image);
        let archive = self.archive(image);
        if root.is_dir() {
            fs::remove_dir_all(&root)?;
        }
        if archive.is_file() {
            fs::remove_file(&archive)?;
        }

        let mut build = self.command("buildah");
        build
            .args(["build", "--isolation=chroot", "--layers", "--pull-never"])
            .arg(format!("--platform=linux/{}", self.architecture.name()))
            // Debian 12's buildah does not define this argument.
            .arg(format!(
                "--build-arg=BUILDPLATFORM=linux/{}",
                Architecture::HOST.name()
            ))
            .arg(format!("--output=type=local,dest={}", root.display()))
            .args(["--file", DOCKERFILE, "--target", image])
            .args(["--tag", &reference, "."]);
        packages::run(&mut build)?;

        let destination = format!("docker-archive:{}:{reference}", archive.display());
        let arguments = ["push", "--quiet", &reference, &destination];
        packages::run(self.command("buildah").args(arguments))
    }

    /// Writes [`Self::launcher`], and returns its path.
    fn write_launcher(&self, image: &str, binary: &str) -> Result<PathBuf> {
        let root = self.root(image);
        let root = root.display();
        let command = if self.architecture == Architecture::HOST {
            format!("chroot '{root}' /usr/bin/{binary}")
        } else {
            let emulator = self.architecture.emulator();
            format!("{emulator} -L '{root}' '{root}/usr/bin/{binary}'")
        };

        let launcher = self.launcher(image);
        fs::write(&launcher, format!("#!/bin/sh\nexec {command} \"$@\"\n"))?;
        fs::set_permissions(&launcher, fs::Permissions::from_mode(0o755))?;
        Ok(launcher)
    }

    /// Returns the directory with the files of an image.
    fn root(&self, image: &str) -> PathBuf {
        self.dir.join(self.architecture.name()).join(image)
    }

    fn archive(&self, image: &str) -> PathBuf {
        self.root(image).with_extension("tar")
    }

    /// Returns the script that runs an image's binary with the image's libraries.
    fn launcher(&self, image: &str) -> PathBuf {
        self.root(image).with_extension("sh")
    }
}
