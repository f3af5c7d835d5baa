//! `slimfaas check`: finds mistakes in an installation or in manifests.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use serde_json::{Value, json};
use slimfaas_kubernetes::check::{self, Examination, Finding, Permission, ScalerRules, Severity};
use slimfaas_scaler::dependency_problems;
use slimfaas_scaler::scraper::query_problems;

use crate::connection::ClusterOptions;
use crate::output::{OutputOptions, note, printable, wrap};

pub(super) const EXAMPLES: &str = "\
Examples:
  slimfaas check                              all namespaces that you may read
  slimfaas check -f deployment.yaml -f k8s/
  helm template ./chart | slimfaas check -f -";

#[derive(Args)]
pub(super) struct CheckArguments {
    /// A manifest, a directory with its subdirectories, or - for standard input; may be repeated.
    /// No cluster is contacted.
    #[arg(short, long = "file")]
    file: Vec<PathBuf>,
    /// Fail on warnings too.
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
    #[command(flatten)]
    output: OutputOptions,
}

pub(super) async fn run(arguments: CheckArguments) -> Result<()> {
    let (examination, denied) = if arguments.file.is_empty() {
        of_cluster(&arguments.cluster)
            .await
            .context("cannot examine the cluster; examine manifests with --file")?
    } else {
        let objects = arguments
            .file
            .iter()
            .map(|path| read(path))
            .collect::<Result<Vec<_>>>()?
            .concat();
        ensure!(
            !objects.is_empty(),
            "the files contain no Kubernetes object; render charts and kustomizations first"
        );
        let examination = Examination::new(
            objects,
            false,
            arguments.cluster.namespace.as_deref().unwrap_or("default"),
        );
        let denied = examination
            .permissions()
            .into_iter()
            .filter(|permission| !examination.grants(permission))
            .collect();
        (examination, denied)
    };
    let gateways = examination.gateways();
    let (findings, functions) = examination.finish(
        &denied,
        ScalerRules {
            dependencies: dependency_problems,
            triggers: query_problems,
        },
    );
    let errors = findings
        .iter()
        .filter(|finding| finding.severity == Severity::Error)
        .count();
    let counts = [
        (gateways, "installation"),
        (functions, "function"),
        (errors, "error"),
        (findings.len() - errors, "warning"),
    ];
    let counts =
        counts.map(|(count, word)| format!("{count} {word}{}", if count == 1 { "" } else { "s" }));
    let text = || {
        format!(
            "{}{}\n",
            findings.iter().map(describe).collect::<String>(),
            counts.join(", ")
        )
    };
    arguments.output.print(&json!(findings), text)?;
    ensure!(
        gateways > 0 || !arguments.file.is_empty(),
        "found no gateway; install one, or ask for permission to list StatefulSets"
    );
    ensure!(
        errors == 0 && (findings.is_empty() || !arguments.strict),
        "the check has failed"
    );
    Ok(())
}

/// Returns the cluster's objects, and the permissions that its gateways lack.
async fn of_cluster(options: &ClusterOptions) -> Result<(Examination, Vec<Permission>)> {
    let cluster = options.connect().await?;
    let (objects, forbidden) = cluster.objects().await?;
    if !forbidden.is_empty() {
        note(&format!(
            "You may not list every {}, so findings may be missing or wrong.",
            forbidden.join(", ")
        ));
    }
    let examination = Examination::new(
        objects,
        true,
        options.namespace.as_deref().unwrap_or_default(),
    );
    let mut denied = Vec::new();
    for permission in examination.permissions() {
        match cluster.is_granted(&permission).await? {
            Some(is_granted) => denied.extend((!is_granted).then_some(permission)),
            None => {
                note("You may not create SubjectAccessReviews, so RBAC is not examined.");
                break;
            }
        }
    }
    Ok((examination, denied))
}

fn read(path: &Path) -> Result<Vec<Value>> {
    if path.is_dir() {
        return read_directory(path);
    }
    let text = if path.as_os_str() == "-" {
        io::read_to_string(io::stdin())
    } else {
        fs::read_to_string(path)
    };
    let text = text.with_context(|| format!("cannot read {}", path.display()))?;
    check::parse(&text).map_err(|error| anyhow!("{}: {error}", path.display()))
}

/// Reads the manifests in and below a directory, except for hidden subdirectories and those that
/// must be rendered.
fn read_directory(dir: &Path) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let entry = entry?;
        let path = entry.path();
        if !entry.file_type()?.is_dir() {
            if path
                .extension()
                .is_some_and(|it| it == "yaml" || it == "yml" || it == "json")
            {
                objects.extend(read(&path)?);
            }
        } else if ["Chart.yaml", "kustomization.yaml", "kustomization.yml"]
            .iter()
            .any(|it| path.join(it).is_file())
        {
            note(&format!(
                "Skipped {}: pipe `helm template` or `kubectl kustomize` into --file -.",
                path.display()
            ));
        } else if !entry.file_name().as_encoded_bytes().starts_with(b".") {
            objects.extend(read_directory(&path)?);
        }
    }
    Ok(objects)
}

fn describe(
    Finding {
        severity,
        object,
        message,
    }: &Finding,
) -> String {
    let mut text = format!(
        "{}: {}\n",
        if *severity == Severity::Error {
            "error"
        } else {
            "warning"
        },
        printable(object)
    );
    wrap(message, "  ", &mut text);
    text + "\n"
}
