//! `cargo xtask release`: builds the files of a release. It publishes nothing.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;
use xtask::architecture::Architecture;
use xtask::binaries::Build;
use xtask::cargo::{in_repository, repository, target_dir};
use xtask::packages::{output, run};
use xtask::terminal::{line, progress};
use xtask::tools::ensure_prebuilt;

use crate::image::{self, ImageContents, ImageName};

const VERSION: &str = env!("CARGO_PKG_VERSION");

const IMAGES: [ImageName; 4] = [
    ImageName::Gateway,
    ImageName::Agent,
    ImageName::Kafka,
    ImageName::Example,
];

/// Names of the install manifests, with their kustomizations below `deploy/kustomize`.
const MANIFESTS: [(&str, &str); 4] = [
    ("slimfaas", "base"),
    ("slimfaas-ha", "overlays/ha"),
    ("slimfaas-agent", "agent/base"),
    ("slimfaas-agent-freezing", "agent/freezing"),
];

/// Files that accompany the binary.
const NOTICES: [&str; 3] = [
    "LICENSE",
    "CHANGELOG.md",
    "slimfaas-gateway/swagger-ui/swagger-ui-licenses.txt",
];

#[derive(Args)]
pub(crate) struct ReleaseOptions {
    /// The prefix of the images' names, such as registry.example.com/team; charts and manifests use
    /// it too
    #[arg(long)]
    registry: Option<String>,
    /// Build without profile-guided optimization, which takes 40 minutes on two cores
    #[arg(long)]
    no_pgo: bool,
}

pub(crate) fn build(options: &ReleaseOptions) -> Result<()> {
    // A missing tool should fail now, not after the first long build.
    for architecture in Architecture::ALL {
        architecture.install_cross_tools()?;
    }

    let release = ReleaseBuilder::new(options)?;
    for architecture in Architecture::ALL {
        progress(&format!("building for {}", architecture.name()));
        let contents = ImageContents::build(&IMAGES, release.profile, architecture)?;
        release.build_images(&contents, architecture)?;
        release.pack_binary(&contents, architecture)?;
    }

    progress("packing the documentation");
    release.pack_documentation()?;

    progress("packing charts and manifests");
    release.pack_chart("slimfaas")?;
    release.pack_chart("slimfaas-agent")?;
    for (name, dir) in MANIFESTS {
        release.render_manifest(name, dir)?;
    }

    progress("writing the SBOM and the checksums");
    release.write_sbom()?;
    write_checksums(&release.out)
}

struct ReleaseBuilder {
    /// Directory of the finished files.
    out: PathBuf,
    scratch: tempfile::TempDir,
    profile: Build,
    /// The registry with a trailing slash, or empty.
    prefix: String,
}

impl ReleaseBuilder {
    /// Starts with an empty output directory.
    fn new(options: &ReleaseOptions) -> Result<Self> {
        let out = target_dir().join("artifacts");
        if out.is_dir() {
            fs::remove_dir_all(&out)?;
        }
        fs::create_dir_all(&out)?;

        let profile = if options.no_pgo {
            Build::Release
        } else {
            Build::Dist
        };
        let prefix = match &options.registry {
            Some(registry) => format!("{}/", registry.trim_end_matches('/')),
            None => String::new(),
        };
        Ok(Self {
            out,
            scratch: tempfile::tempdir_in(target_dir())?,
            profile,
            prefix,
        })
    }

    /// Builds images whose tags end with the architecture. `VERSION` itself is the tag of the image
    /// index, which a maintainer makes when pushing them.
    fn build_images(&self, contents: &ImageContents, architecture: Architecture) -> Result<()> {
        let archives = image::build_into(&IMAGES, contents, self.scratch.path(), |name| {
            format!("{}{name}:{VERSION}-{}", self.prefix, architecture.name())
        })?;

        for archive in archives {
            let name = archive.file_stem().context("an archive has a name")?;
            let file = format!("{}-image-{}.tar", name.display(), platform(architecture));
            fs::rename(&archive, self.out.join(file))?;
        }
        Ok(())
    }

    fn pack_binary(&self, contents: &ImageContents, architecture: Architecture) -> Result<()> {
        let name = format!("slimfaas-{}", platform(architecture));
        let dir = self.scratch.path().join(name);
        fs::create_dir(&dir)?;

        contents.install_gateway(&dir.join("slimfaas"))?;
        for file in NOTICES {
            copy_from_repository(&[file], &dir)?;
        }
        compress(&dir, &self.out)
    }

    fn pack_documentation(&self) -> Result<()> {
        let book = self.scratch.path().join(format!("slimfaas-docs-{VERSION}"));
        let mut mdbook = in_repository(&ensure_prebuilt("mdbook")?);
        mdbook
            .args(["build", "docs", "--dest-dir"])
            .arg(book.join("docs"));
        run(&mut mdbook)?;

        // The pages link to files in `deploy`.
        copy_from_repository(&["--recursive", "deploy"], &book)?;
        compress(&book, &self.out)
    }

    fn pack_chart(&self, name: &str) -> Result<()> {
        let source = format!("deploy/helm/{name}");
        copy_from_repository(
            &["--recursive", "--dereference", &source],
            self.scratch.path(),
        )?;

        let chart = self.scratch.path().join(name);
        let values_file = chart.join("values.yaml");
        let values = fs::read_to_string(&values_file)?;
        fs::write(&values_file, self.add_registry(&values, "repository"))?;

        let mut helm = Command::new(ensure_prebuilt("helm")?);
        helm.arg("package").arg(chart);
        helm.arg("--destination").arg(&self.out);
        output(&mut helm)?;
        Ok(())
    }

    fn render_manifest(&self, name: &str, dir: &str) -> Result<()> {
        let mut kubectl = in_repository(&ensure_prebuilt("kubectl")?);
        kubectl.args(["kustomize", &format!("deploy/kustomize/{dir}")]);
        let yaml = self.add_registry(&output(&mut kubectl)?, "image");
        fs::write(self.out.join(format!("{name}-{VERSION}.yaml")), yaml)?;
        Ok(())
    }

    /// Prefixes the image names that are values of `key`.
    fn add_registry(&self, yaml: &str, key: &str) -> String {
        yaml.replace(
            &format!("{key}: slimfaas"),
            &format!("{key}: {}slimfaas", self.prefix),
        )
    }

    fn write_sbom(&self) -> Result<()> {
        let mut syft = Command::new(ensure_prebuilt("syft")?);
        syft.args(["scan", "--quiet", "--output=cyclonedx-json"])
            .args(["--source-name=slimfaas", "--source-version", VERSION])
            .arg("file:Cargo.lock")
            .current_dir(repository())
            .env("SYFT_CHECK_FOR_APP_UPDATE", "false")
            .env("SYFT_FILE_METADATA_SELECTION", "none");

        let file = self.out.join(format!("slimfaas-{VERSION}.cdx.json"));
        Ok(fs::write(file, output(&mut syft)?)?)
    }
}

/// Returns the part of a file name that says for which machines the file is.
fn platform(architecture: Architecture) -> String {
    format!("{VERSION}-{}-linux", architecture.cpu())
}

fn copy_from_repository(arguments: &[&str], destination: &Path) -> Result<()> {
    let mut cp = in_repository(Path::new("cp"));
    run(cp.args(arguments).arg(destination))
}

fn write_checksums(out: &Path) -> Result<()> {
    let mut files = Vec::new();
    for entry in fs::read_dir(out)? {
        files.push(entry?.file_name());
    }
    files.sort();

    let checksums = output(Command::new("sha256sum").args(&files).current_dir(out))?;
    fs::write(out.join("SHA256SUMS"), checksums)?;
    line(&format!("{} files in {}", files.len() + 1, out.display()));
    Ok(())
}

/// Packs a directory into `out`, under its own name.
fn compress(dir: &Path, out: &Path) -> Result<()> {
    let parent = dir.parent().context("a named directory")?;
    let name = dir
        .file_name()
        .and_then(|name| name.to_str())
        .context("a named directory")?;

    let archive = out.join(format!("{name}.tar"));
    image::pack(parent, &[name], &archive)?;
    run(Command::new("gzip").arg("--no-name").arg(archive))
}
