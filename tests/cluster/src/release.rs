//! `cargo xtask release`: builds the files of a release, and with `--push` publishes its images and
//! charts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;
use xtask::architecture::Architecture;
use xtask::binaries::Build;
use xtask::cargo::{in_repository, repository, target_dir};
use xtask::ebpf;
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

/// Names of the charts, with their directories below `deploy/helm`. The first contains the second.
const CHARTS: [(&str, &str); 2] = [
    ("slimfaas", "slimfaas"),
    ("slimfaas-agent", "slimfaas/charts/slimfaas-agent"),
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
    /// Skip profile-guided and link-time optimization, which take over an hour on two cores
    #[arg(long)]
    no_pgo: bool,
    /// Push the images to the registry, and the charts to its path `charts`, with Docker's
    /// credentials
    #[arg(long, requires = "registry")]
    push: bool,
}

pub(crate) fn build(options: &ReleaseOptions) -> Result<()> {
    // A missing tool should fail now, not after the first long build.
    prepare_tools()?;

    let release = ReleaseBuilder::new(options)?;
    for architecture in Architecture::ALL {
        progress(&format!("building for {}", architecture.name()));
        let contents = ImageContents::for_release(release.profile, architecture)?;
        release.build_images(&contents, architecture)?;
        release.pack_binary(&contents, architecture)?;
    }

    progress("packing the documentation");
    release.pack_documentation()?;

    progress("packing charts and manifests");
    release.pack_charts()?;
    for (name, dir) in MANIFESTS {
        release.render_manifest(name, dir)?;
    }

    progress("writing the SBOM and the checksums");
    release.write_sbom()?;
    write_checksums(&release.out)?;

    if options.push {
        // The charts come last, so that none refers to a missing image.
        for image in IMAGES {
            release.push_image(image.name())?;
        }
        release.push_charts()?;
    }
    Ok(())
}

/// Installs or checks the compilers, libraries and programs that a release needs.
fn prepare_tools() -> Result<()> {
    for architecture in Architecture::ALL {
        architecture.install_cross_tools()?;
    }
    for name in ["crane", "helm", "kubectl", "mdbook", "syft"] {
        ensure_prebuilt(name)?;
    }

    // Without libcurl, the connector would still compile, but lack OAuth.
    run(Command::new("pkg-config").args(["--exists", "openssl", "libcurl"])).context(
        "the Kafka connector needs the headers of OpenSSL and libcurl: run cargo xtask tools as root",
    )?;

    ebpf::build()?;
    Ok(())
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

    fn build_images(&self, contents: &ImageContents, architecture: Architecture) -> Result<()> {
        let archives = image::build_into(&IMAGES, contents, self.scratch.path(), |name| {
            self.image_reference(name)
        })?;

        for (image, archive) in IMAGES.iter().zip(archives) {
            fs::rename(archive, self.image_archive(image.name(), architecture))?;
        }
        Ok(())
    }

    /// Returns the reference that the charts use. An archive has it too, so that a node can load
    /// the image without a registry.
    fn image_reference(&self, name: &str) -> String {
        format!("{}{name}:{VERSION}", self.prefix)
    }

    fn image_archive(&self, name: &str, architecture: Architecture) -> PathBuf {
        let platform = platform(architecture);
        self.out.join(format!("{name}-image-{platform}.tar"))
    }

    /// Pushes an image for each architecture, and then their index.
    fn push_image(&self, name: &str) -> Result<()> {
        let crane = ensure_prebuilt("crane")?;
        let reference = self.image_reference(name);
        progress(&format!("pushing {reference}"));

        let mut index = Command::new(&crane);
        index.args([
            "index",
            "append",
            "--docker-empty-base",
            "--tag",
            &reference,
        ]);
        for architecture in Architecture::ALL {
            let archive = self.image_archive(name, architecture);
            let tagged = format!("{reference}-{}", architecture.name());
            run(Command::new(&crane).arg("push").arg(archive).arg(&tagged))?;
            index.args(["--manifest", &tagged]);
        }
        run(&mut index)
    }

    fn push_charts(&self) -> Result<()> {
        for (name, _) in CHARTS {
            run(Command::new(ensure_prebuilt("helm")?)
                .arg("push")
                .arg(self.out.join(format!("{name}-{VERSION}.tgz")))
                .arg(format!("oci://{}charts", self.prefix)))?;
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

    fn pack_charts(&self) -> Result<()> {
        let scratch = self.scratch.path();
        copy_from_repository(&["--recursive", "--dereference", "deploy/helm"], scratch)?;
        let charts = CHARTS.map(|(_, dir)| scratch.join("helm").join(dir));

        for chart in &charts {
            let values_file = chart.join("values.yaml");
            let values = fs::read_to_string(&values_file)?;
            fs::write(&values_file, self.add_registry(&values, "repository"))?;
        }

        let mut helm = Command::new(ensure_prebuilt("helm")?);
        helm.arg("package").args(charts);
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
