//! `cargo xtask release`: builds the files of a release. It publishes nothing.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;
use xtask::binaries::{Build, gateway_binary};
use xtask::cargo::{in_repository, repository, target_dir};
use xtask::packages::{output, run};
use xtask::terminal::{line, progress};
use xtask::tools::prebuilt;

use crate::image::{self, ImageName};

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
    let out = target_dir().join("artifacts");
    if out.is_dir() {
        fs::remove_dir_all(&out)?;
    }
    fs::create_dir_all(&out)?;
    let scratch = tempfile::tempdir_in(target_dir())?;
    let profile = if options.no_pgo {
        Build::Release
    } else {
        Build::Dist
    };
    let prefix = options
        .registry
        .as_ref()
        .map(|it| format!("{}/", it.trim_end_matches('/')))
        .unwrap_or_default();
    let platform = format!("{VERSION}-{}-linux", std::env::consts::ARCH);

    for archive in image::build_into(&IMAGES, profile, scratch.path(), |name| {
        format!("{prefix}{name}:{VERSION}")
    })? {
        let name = archive
            .file_stem()
            .context("an archive has a name")?
            .display();
        fs::rename(&archive, out.join(format!("{name}-image-{platform}.tar")))?;
    }

    progress("packing the binary and the documentation");
    let binary = scratch.path().join(format!("slimfaas-{platform}"));
    fs::create_dir(&binary)?;
    image::strip(Some(&gateway_binary(profile)?), &binary.join("slimfaas"))?;
    for file in [
        "LICENSE",
        "CHANGELOG.md",
        "slimfaas-gateway/swagger-ui/swagger-ui-licenses.txt",
    ] {
        run(in_repository(Path::new("cp")).arg(file).arg(&binary))?;
    }
    compress(&binary, &out)?;
    // The pages link to files in `deploy`.
    let book = scratch.path().join(format!("slimfaas-docs-{VERSION}"));
    run(in_repository(&prebuilt("mdbook")?)
        .args(["build", "docs", "--dest-dir"])
        .arg(book.join("docs")))?;
    run(in_repository(Path::new("cp"))
        .args(["--recursive", "deploy"])
        .arg(&book))?;
    compress(&book, &out)?;

    progress("packing charts and manifests");
    for chart in ["slimfaas", "slimfaas-agent"] {
        run(in_repository(Path::new("cp"))
            .args([
                "--recursive",
                "--dereference",
                &format!("deploy/helm/{chart}"),
            ])
            .arg(scratch.path()))?;
        let values = scratch.path().join(chart).join("values.yaml");
        fs::write(
            &values,
            fs::read_to_string(&values)?.replace(
                "repository: slimfaas",
                &format!("repository: {prefix}slimfaas"),
            ),
        )?;
        output(
            Command::new(prebuilt("helm")?)
                .arg("package")
                .arg(scratch.path().join(chart))
                .arg("--destination")
                .arg(&out),
        )?;
    }
    for (name, dir) in MANIFESTS {
        let yaml = output(
            in_repository(&prebuilt("kubectl")?)
                .arg("kustomize")
                .arg(format!("deploy/kustomize/{dir}")),
        )?;
        fs::write(
            out.join(format!("{name}-{VERSION}.yaml")),
            yaml.replace("image: slimfaas", &format!("image: {prefix}slimfaas")),
        )?;
    }

    progress("writing the SBOM and the checksums");
    let mut syft = Command::new(prebuilt("syft")?);
    syft.args([
        "scan",
        "--quiet",
        "--output=cyclonedx-json",
        "--source-name=slimfaas",
        "--source-version",
        VERSION,
    ]);
    syft.arg("file:Cargo.lock")
        .current_dir(repository())
        .env("SYFT_CHECK_FOR_APP_UPDATE", "false");
    fs::write(
        out.join(format!("slimfaas-{VERSION}.cdx.json")),
        output(syft.env("SYFT_FILE_METADATA_SELECTION", "none"))?,
    )?;
    let mut files = fs::read_dir(&out)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<Result<Vec<_>>>()?;
    files.sort();
    fs::write(
        out.join("SHA256SUMS"),
        output(Command::new("sha256sum").args(&files).current_dir(&out))?,
    )?;
    line(&format!("{} files in {}", files.len() + 1, out.display()));
    Ok(())
}

/// Packs a directory into `out`, under its own name.
fn compress(dir: &Path, out: &Path) -> Result<()> {
    let (parent, name) = dir
        .parent()
        .zip(dir.file_name().and_then(|it| it.to_str()))
        .context("a named directory")?;
    let archive = out.join(format!("{name}.tar"));
    image::pack(parent, &[name], &archive)?;
    run(Command::new("gzip").arg("--no-name").arg(archive))
}
