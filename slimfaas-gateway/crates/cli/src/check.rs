//! `slimfaas check`: finds mistakes in an installation or in manifests.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::json;
use slimfaas_config::plural::counted;
use slimfaas_model::scaling::group::SleepAbility;

use crate::connection::ClusterOptions;
use crate::manifests::{
    self, CheckReport, CronJobFate, Examination, Finding, GroupPreview, Manifests, NamespaceGroups,
    Origin, Permission, Severity, SleepObstacle, SleepingMember,
};
use crate::output::{OutputOptions, note, printable, table, wrap, wrap_advice};

pub(super) const EXAMPLES: &str = "\
Examples:
  slimfaas check                              all namespaces that you may read
  slimfaas check -f deployment.yaml -f k8s/
  helm template ./chart | slimfaas check -f -
  helm template ./chart | slimfaas check -f - --as-group";

/// Files that mark a directory whose manifests must be rendered first.
const TEMPLATE_MARKERS: [&str; 3] = ["Chart.yaml", "kustomization.yaml", "kustomization.yml"];

const NOTHING_OPTED_IN: &str = "No workload is a function or a member of a group, so nothing \
    would sleep. To preview the sleep of all of them, add --as-group.";

/// The last line of a preview.
const PREVIEW_LINK: &str =
    "A stop keeps only volume claims. docs/guides/groups.md describes stops and wakes.";

/// Maximum number of workloads that the verdict on a group names.
const VERDICT_NAMES_MAX: usize = 4;

const STANDARD_INPUT: &str = "-";

/// Maximum size of one file or stream, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// The reason why a file or a directory is not examined.
#[derive(Debug, thiserror::Error)]
enum UnreadInput {
    #[error("cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error("is larger than 1 GiB; split it into several files")]
    TooLarge,
    #[error("contains no Kubernetes object; check the command that has produced it")]
    Empty,
    #[error("was not examined: pipe `helm template` or `kubectl kustomize` into --file -")]
    Template,
    #[error("is a symbolic link to a directory, which is only followed if --file names it")]
    Link,
}

#[derive(Args)]
pub(super) struct CheckArguments {
    /// A manifest, a directory with its subdirectories, or - for standard input; may be repeated.
    /// No cluster is contacted.
    #[arg(short, long = "file")]
    file: Vec<PathBuf>,
    /// Say what would sleep, what would wake it and what would stay up, if the namespace had the
    /// annotation SlimFaas/Group.
    #[arg(long)]
    as_group: bool,
    /// Fail on warnings too.
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
    #[command(flatten)]
    output: OutputOptions,
}

impl CheckArguments {
    fn groups(&self) -> NamespaceGroups {
        if self.as_group {
            NamespaceGroups::Assumed
        } else {
            NamespaceGroups::Declared
        }
    }
}

/// Checks the given manifests, or else the cluster, and prints the findings. Fails on errors, and
/// with `--strict` also on warnings.
pub(super) async fn run(arguments: CheckArguments) -> Result<()> {
    let report = if arguments.file.is_empty() {
        ensure!(
            !arguments.as_group || arguments.cluster.namespace.is_some(),
            "--as-group needs --file or --namespace"
        );
        check_cluster(&arguments)
            .await
            .context("cannot examine the cluster; examine manifests with --file")?
    } else {
        check_files(&arguments)
    };

    let value = if arguments.as_group {
        json!({"Groups": report.groups, "Findings": report.findings})
    } else {
        json!(report.findings)
    };
    let failure_count = if arguments.strict {
        count_findings(&report, Severity::Error) + count_findings(&report, Severity::Warning)
    } else {
        count_findings(&report, Severity::Error)
    };
    // A closed output counts as a success, so the verdict comes first.
    let printed = arguments
        .output
        .print(&value, || describe_report(&report, failure_count));

    if report.origin == Origin::Cluster {
        ensure!(
            report.installations > 0,
            "found no gateway for these objects; install one, or let their namespace opt in: by the \
             label slimfaas.io/served-by=default for its annotated functions, or by the annotation \
             SlimFaas/Group=NAME for all its workloads (--as-group previews that)"
        );
    }
    ensure!(failure_count == 0, "the check has failed");
    printed
}

/// Examines the cluster's objects and the gateways' permissions, as far as the user may see them.
async fn check_cluster(arguments: &CheckArguments) -> Result<CheckReport> {
    let options = &arguments.cluster;
    let cluster = options.connect().await?;
    let mut listing = cluster.objects().await?;

    // The empty namespace selects the gateways of all namespaces.
    let namespace = options.namespace.as_deref().unwrap_or_default();
    let origin = listing.origin();
    if origin == Origin::Tenant {
        note(
            "You may not list the gateways or the agents, so this check assumes that they serve \
             your namespace. `slimfaas status` shows whether they do.",
        );
    }
    let objects = std::mem::take(&mut listing.objects);
    let mut examination = Examination::new(objects, origin, namespace, arguments.groups());
    if examination.needs_pods() {
        cluster.add_pods(&mut listing).await?;
        examination.add_pods(std::mem::take(&mut listing.objects));
    }
    cluster
        .add_referenced(examination.data_references(), &mut listing)
        .await?;
    examination.extend(listing.objects);

    let unread = listing.forbidden.iter().map(|kind| Finding {
        severity: Severity::Warning,
        object: kind.to_string(),
        message: "you may not list all objects of this kind, so findings may be missing or wrong"
            .to_owned(),
    });
    examination.report_unread(unread.collect());

    let mut denied = Vec::new();
    for permission in examination.permissions() {
        let Some(is_granted) = cluster.is_granted(&permission).await? else {
            note("You may not create SubjectAccessReviews, so RBAC is not examined.");
            break;
        };
        if !is_granted {
            denied.push(permission);
        }
    }
    Ok(examination.finish(&denied))
}

fn check_files(arguments: &CheckArguments) -> CheckReport {
    let mut manifests = Manifests::default();
    for path in &arguments.file {
        read_argument(path, &mut manifests);
    }
    let Manifests { objects, unread } = manifests;

    let namespace = match &arguments.cluster.namespace {
        None if arguments.as_group => manifests::only_namespace(&objects),
        selected => selected.clone(),
    };
    let namespace = namespace.as_deref().unwrap_or("default");
    let mut examination =
        Examination::new(objects, Origin::Manifests, namespace, arguments.groups());
    examination.report_unread(unread);

    let denied: Vec<Permission> = examination
        .permissions()
        .into_iter()
        .filter(|permission| !examination.grants(permission))
        .collect();
    examination.finish(&denied)
}

/// Reads an argument of `--file`, which must contain an object.
fn read_argument(path: &Path, manifests: &mut Manifests) {
    let before = manifests.objects.len() + manifests.unread.len();
    if path.is_dir() {
        read_directory(path, manifests);
    } else {
        read_file(path, manifests);
    }

    if manifests.objects.len() + manifests.unread.len() == before {
        manifests.skip(source_name(path), UnreadInput::Empty);
    }
}

fn read_file(path: &Path, manifests: &mut Manifests) {
    match read_text(path) {
        Ok(text) => manifests.parse(&source_name(path), &text),
        Err(error) => manifests.skip(source_name(path), error),
    }
}

fn read_text(path: &Path) -> Result<String, UnreadInput> {
    if TEMPLATE_MARKERS.iter().any(|name| path.ends_with(name)) {
        return Err(UnreadInput::Template);
    }

    let input: Box<dyn Read> = if path.as_os_str() == STANDARD_INPUT {
        Box::new(io::stdin())
    } else {
        Box::new(fs::File::open(path)?)
    };

    let mut limited = input.take(FILE_BYTES_MAX + 1);
    let text = io::read_to_string(&mut limited)?;
    if limited.limit() == 0 {
        return Err(UnreadInput::TooLarge);
    }
    if text.trim().is_empty() {
        return Err(UnreadInput::Empty);
    }
    Ok(text)
}

/// Reads the manifests in and below a directory, and reports the subdirectories that it skips.
fn read_directory(dir: &Path, manifests: &mut Manifests) {
    let paths = match list_directory(dir) {
        Ok(paths) => paths,
        Err(error) => return manifests.skip(source_name(dir), error),
    };

    for path in paths {
        let name = path.file_name().unwrap_or_default();
        let is_hidden = name.as_encoded_bytes().starts_with(b".");

        if !path.is_dir() {
            if is_manifest(&path) {
                read_file(&path, manifests);
            }
        } else if is_hidden {
            note(&format!("Skipped the hidden directory {}.", path.display()));
        } else if path.is_symlink() {
            manifests.skip(source_name(&path), UnreadInput::Link);
        } else {
            read_directory(&path, manifests);
        }
    }
}

fn list_directory(dir: &Path) -> Result<Vec<PathBuf>, UnreadInput> {
    if needs_rendering(dir) {
        return Err(UnreadInput::Template);
    }

    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        paths.push(entry?.path());
    }
    paths.sort();
    Ok(paths)
}

fn source_name(path: &Path) -> String {
    if path.as_os_str() == STANDARD_INPUT {
        "standard input".to_owned()
    } else {
        path.display().to_string()
    }
}

fn is_manifest(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    matches!(extension.to_str(), Some("yaml" | "yml" | "json"))
}

fn needs_rendering(dir: &Path) -> bool {
    TEMPLATE_MARKERS.iter().any(|name| dir.join(name).is_file())
}

/// Counts the findings of a severity. Those with the same message count once.
fn count_findings(report: &CheckReport, severity: Severity) -> usize {
    report
        .findings
        .iter()
        .filter(|finding| finding.severity == severity)
        .map(|finding| &finding.message)
        .collect::<BTreeSet<_>>()
        .len()
}

/// Gives the verdicts first, then the findings, and last the details of each group.
fn describe_report(report: &CheckReport, failure_count: usize) -> String {
    let mut text = String::new();
    for group in &report.groups {
        wrap(&describe_verdict(group), "", &mut text);
    }
    let outcome = if failure_count == 0 {
        "Passed"
    } else {
        "Failed"
    };
    text += &format!("{outcome}: {}.\n\n", describe_totals(report));

    if report.installations + report.functions + report.members + report.jobs == 0 {
        wrap(NOTHING_OPTED_IN, "", &mut text);
    }
    for group in &report.groups {
        text += &describe_obstacles(group, &report.findings);
    }
    let mut findings = MergedFindings::default();
    for finding in &report.findings {
        let mut obstacles = report.groups.iter().flat_map(|group| &group.stays_up);
        if !obstacles.any(|obstacle| is_same(finding, obstacle)) {
            findings.add(finding.severity, &finding.object, &finding.message);
        }
    }
    text += &findings.describe("");

    for group in &report.groups {
        text += &describe_sleep(group);
    }
    if report.groups.iter().any(|group| !group.sleeps.is_empty()) {
        text += PREVIEW_LINK;
    }
    format!("{}\n", text.trim_end())
}

fn describe_totals(report: &CheckReport) -> String {
    let mut totals = Vec::new();
    if report.installations > 0 {
        totals.push(counted(report.installations, "installation"));
    }
    if report.functions > 0 || report.members == 0 {
        totals.push(counted(report.functions, "function"));
    }
    if report.members > 0 {
        totals.push(counted(report.members, "group member"));
    }
    if report.jobs > 0 {
        totals.push(counted(report.jobs, "job"));
    }
    for severity in [Severity::Error, Severity::Warning] {
        let count = count_findings(report, severity);
        totals.push(counted(count, severity_label(severity)));
    }
    totals.join(", ")
}

fn describe_verdict(group: &GroupPreview) -> String {
    let name = printable(&group.group);
    let sleeping = group.sleeps.len();
    if sleeping == 0 {
        return format!("The group {name} would not sleep.");
    }

    let total = counted(sleeping + group.stays_up.len(), "workload");
    let mut verdict = format!("{sleeping} of {total} in the group {name} would sleep");
    if group.ability == SleepAbility::Scheduled {
        verdict += ", but only by schedule and by hand";
    }

    let titles = group.stays_up.iter().map(|obstacle| &obstacle.object);
    let names: Vec<_> = titles
        .filter_map(|title| title.rsplit(['/', ' ']).next())
        .collect();
    match &names[..] {
        [] => format!("{verdict}."),
        [name] => format!("{verdict}. {} stays up.", printable(name)),
        _ if names.len() > VERDICT_NAMES_MAX => format!("{verdict}. The others stay up."),
        [others @ .., last] => {
            let others = others.join(", ");
            format!(
                "{verdict}. {} and {} stay up.",
                printable(&others),
                printable(last)
            )
        }
    }
}

fn describe_sleep(group: &GroupPreview) -> String {
    let mut text = String::new();
    if !group.sleeps.is_empty() {
        let titles = ["STEP", "STOPS", "GRACE PERIOD", "WAKES WITH", "KEEPS"];
        text += &table(titles, group.sleeps.iter().map(member_row));
        text += &format!("\n{}\n", describe_wakes(group));
    }
    if !group.cron_jobs.is_empty() {
        let rows = group.cron_jobs.iter().map(cron_job_row);
        text += &table(["CRONJOB", "DURING SLEEP"], rows);
        text += "\n";
    }
    text
}

fn describe_obstacles(group: &GroupPreview, findings: &[Finding]) -> String {
    let mut obstacles = MergedFindings::default();
    for obstacle in &group.stays_up {
        let finding = findings.iter().find(|finding| is_same(finding, obstacle));
        let severity = finding.map_or(Severity::Note, |finding| finding.severity);
        obstacles.add(severity, &obstacle.object, &obstacle.reason);
    }
    obstacles.describe(" stays up")
}

fn cron_job_row((name, fate): (&String, &CronJobFate)) -> [String; 2] {
    let effect = match fate {
        CronJobFate::OnTime => "runs on time and wakes the group; skipped during Off",
        CronJobFate::Skipped => "is skipped, because it may be due more than once a day",
        CronJobFate::Operated => "runs on time, because its operator would undo a suspension",
    };
    [name.clone(), effect.to_owned()]
}

fn member_row(member: &SleepingMember) -> [String; 5] {
    let keeps = if member.keeps.is_empty() {
        "nothing".to_owned()
    } else {
        member.keeps.join(", ")
    };
    let mut grace_period = format!("{} s", member.grace_seconds);
    if let Some(extended) = member.extended_grace_seconds {
        grace_period += &format!(" ({extended} s if it calls a member)");
    }

    [
        member.step.to_string(),
        member.object.clone(),
        grace_period,
        counted(member.replicas, "replica"),
        keeps,
    ]
}

fn describe_wakes(group: &GroupPreview) -> String {
    if group.woken_by.is_empty() {
        return "No Service wakes it; use `slimfaas wake` or SlimFaas/Schedule.\n".to_owned();
    }

    let rows = group.woken_by.iter().map(|(service, ports)| {
        let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
        [service.clone(), ports.join(", ")]
    });
    table(["WOKEN BY SERVICE", "PORTS"], rows)
}

fn is_same(finding: &Finding, obstacle: &SleepObstacle) -> bool {
    finding.object == obstacle.object && finding.message.ends_with(&obstacle.reason)
}

fn severity_label(severity: Severity) -> &'static str {
    match severity {
        Severity::Error => "error",
        Severity::Warning => "warning",
        Severity::Note => "note",
    }
}

/// The objects that share each severity and message.
#[derive(Default)]
struct MergedFindings<'a>(BTreeMap<(Severity, &'a str), Vec<&'a str>>);

impl<'a> MergedFindings<'a> {
    fn add(&mut self, severity: Severity, object: &'a str, message: &'a str) {
        self.0.entry((severity, message)).or_default().push(object);
    }

    /// Prints each message once, below its objects. `suffix` follows each object.
    fn describe(&self, suffix: &str) -> String {
        let mut findings = Vec::from_iter(&self.0);
        findings.sort_by_key(|((severity, _), objects)| (*severity, *objects));

        let mut text = String::new();
        for ((severity, message), objects) in findings {
            let mut label = format!("{}:", severity_label(*severity));
            for object in objects {
                text += &format!("{label} {}{suffix}\n", printable(object));
                label = " ".repeat(label.len());
            }
            match severity {
                Severity::Error | Severity::Warning => wrap(message, "  ", &mut text),
                Severity::Note => wrap_advice(message, "  ", &mut text),
            }
            text += "\n";
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prints_a_message_once_for_all_its_objects() {
        let mut findings = MergedFindings::default();
        findings.add(Severity::Error, "a", "same");
        findings.add(Severity::Error, "b", "other");
        findings.add(Severity::Error, "c", "same");

        assert_eq!(
            findings.describe(""),
            "error: a\n       c\n  same\n\nerror: b\n  other\n\n"
        );
    }

    #[test]
    fn shows_the_extended_grace_period_with_its_condition() {
        let worker = SleepingMember {
            object: "Deployment shop/worker".to_owned(),
            step: 1,
            replicas: 1,
            grace_seconds: 30,
            extended_grace_seconds: Some(600),
            keeps: Vec::new(),
        };

        assert_eq!(member_row(&worker)[2], "30 s (600 s if it calls a member)");
    }
}
