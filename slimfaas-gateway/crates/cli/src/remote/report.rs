//! `slimfaas report`: what sleep has saved, or would save in a dry run.
//!
//! The gateways record the figures of each group. This module sorts them and adds the totals,
//! `text` prints them, and `kubernetes` adds what the user's own credentials show.

#[cfg(feature = "kubernetes")]
mod kubernetes;
mod text;

use anyhow::{Result, bail, ensure};
use clap::Args;
use serde::Serialize;
use slimfaas_api::report::{DAYS_MAX, GroupReport, ResourceHours, SavingsReport};
use slimfaas_config::duration;
use slimfaas_model::scaling::group::RunMode;

use crate::connection::{
    GatewayConnection, GatewayLocation, GatewayOptions, RequestedResource, encoded,
};
use crate::output::OutputOptions;

const DAY_SECS: u64 = 24 * 60 * 60;

#[derive(Args)]
pub(crate) struct ReportArguments {
    /// The time to cover, up to 30d. It is rounded up to days of UTC, of which today is one.
    #[arg(long, default_value = "30d", value_name = "DURATION", value_parser = parse_days)]
    period: u64,
    /// The price of one CPU for one hour, in any currency.
    #[arg(long, value_name = "PRICE", value_parser = parse_price)]
    cpu_price: Option<f64>,
    /// The price of one GiB of memory for one hour.
    #[arg(long, value_name = "PRICE", value_parser = parse_price)]
    memory_price: Option<f64>,
    /// Also show the times and all causes of each group.
    #[arg(short, long)]
    verbose: bool,
}

impl ReportArguments {
    /// Returns the price of `hours`, if the user has given any price.
    fn price_of(&self, hours: ResourceHours) -> Option<f64> {
        self.cpu_price.or(self.memory_price)?;
        let of_cpus = hours.cpu_hours * self.cpu_price.unwrap_or(0.0);
        Some(of_cpus + hours.memory_gib_hours * self.memory_price.unwrap_or(0.0))
    }
}

fn parse_days(text: &str) -> Result<u64> {
    let days = duration::parse(text)?.as_secs().div_ceil(DAY_SECS);
    ensure!((1..=DAYS_MAX).contains(&days), "expected 1d to {DAYS_MAX}d");
    Ok(days)
}

fn parse_price(text: &str) -> Result<f64> {
    match text.parse::<f64>() {
        Ok(price) if price.is_finite() && price >= 0.0 => Ok(price),
        _ => bail!("expected a number such as 0.03"),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReportOutput {
    #[serde(flatten)]
    savings: SavingsReport,
    totals: ReportTotals,
    /// `None` if the nodes were not read.
    nodes: Option<Vec<NearlyEmptyNode>>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReportTotals {
    /// Its hours and money include the deleted groups, and its averages do not.
    released: PricedHours,
    /// Without the groups that nobody has called, which may not be able to sleep.
    would_release: PricedHours,
    remaining: PricedHours,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct PricedHours {
    #[serde(flatten)]
    hours: ResourceHours,
    average_cpus: f64,
    average_memory_gib: f64,
    money: Option<f64>,
    money_per_30_days: Option<f64>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NearlyEmptyNode {
    name: String,
    /// The requested share of its allocatable CPU or memory, whichever is higher.
    requested_ratio: f64,
    /// The pods that a node autoscaler would have to evict, as `namespace/name`.
    pods: Vec<String>,
}

pub(super) async fn run(
    arguments: &ReportArguments,
    options: &GatewayOptions,
    output: &OutputOptions,
) -> Result<()> {
    let days = arguments.period;
    let (savings, nodes) = match options.locate().await? {
        GatewayLocation::Url(url) => (fetch(&options.connect_directly(url)?, days).await?, None),
        #[cfg(feature = "kubernetes")]
        GatewayLocation::Cluster(cluster) => kubernetes::read(options, &cluster, days).await?,
    };

    let report = ReportOutput::new(savings, nodes, arguments);
    output.print(&report, || text::render(&report, arguments))
}

async fn fetch(gateway: &GatewayConnection, days: u64) -> Result<SavingsReport> {
    let mut path = format!("/status-report?days={days}");
    if let Some(namespace) = gateway.scope() {
        path += &format!("&namespace={}", encoded(namespace));
    }
    let resource = RequestedResource::new("the report", None);
    gateway.get(&path, &resource).await
}

impl PricedHours {
    fn add(&mut self, hours: ResourceHours, observed_secs: u64, prices: &ReportArguments) {
        self.add_past(hours, prices);

        // Each group is averaged by itself, because their records differ in length.
        let observed_hours = observed_secs.max(1) as f64 / 3600.0;
        self.average_cpus += hours.cpu_hours / observed_hours;
        self.average_memory_gib += hours.memory_gib_hours / observed_hours;
        if let Some(money) = prices.price_of(hours) {
            let periods = (30 * DAY_SECS) as f64 / observed_secs.max(1) as f64;
            *self.money_per_30_days.get_or_insert(0.0) += money * periods;
        }
    }

    /// Adds hours that say nothing about the future.
    fn add_past(&mut self, hours: ResourceHours, prices: &ReportArguments) {
        self.hours.cpu_hours += hours.cpu_hours;
        self.hours.memory_gib_hours += hours.memory_gib_hours;
        if let Some(money) = prices.price_of(hours) {
            *self.money.get_or_insert(0.0) += money;
        }
    }
}

impl ReportOutput {
    fn new(
        mut savings: SavingsReport,
        nodes: Option<Vec<NearlyEmptyNode>>,
        prices: &ReportArguments,
    ) -> Self {
        let groups = &mut savings.groups;
        groups.sort_by(|left, right| potential(right).total_cmp(&potential(left)));

        let mut totals = ReportTotals::default();
        totals.released.add_past(savings.removed.released, prices);
        for group in groups {
            let released = match group.mode {
                RunMode::Real => &mut totals.released,
                RunMode::Dry if group.was_called => &mut totals.would_release,
                RunMode::Dry => continue,
            };
            let observed = group.observed_seconds;
            released.add(group.released, observed, prices);
            totals.remaining.add(group.remaining, observed, prices);
        }

        Self {
            savings,
            totals,
            nodes,
        }
    }
}

/// Returns the requests that a group could still release.
fn potential(group: &GroupReport) -> f64 {
    group.remaining.weight()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_api::report::{AwakeCause, RemovedGroups};
    use slimfaas_model::resources::Resources;

    use super::*;

    /// Returns a group that requests one CPU and 2 GiB.
    fn group(name: &str, mode: RunMode, asleep_hours: u32, awake_hours: u32) -> GroupReport {
        let requests = |hours| ResourceHours {
            cpu_hours: f64::from(hours),
            memory_gib_hours: f64::from(hours) * 2.0,
        };
        GroupReport {
            name: name.to_owned(),
            namespace: name.to_owned(),
            mode,
            was_called: true,
            requests: Resources {
                cpu_millis: 1000,
                memory_bytes: 2 << 30,
            },
            observed_seconds: u64::from(asleep_hours + awake_hours) * 3600,
            asleep_seconds: u64::from(asleep_hours) * 3600,
            released: requests(asleep_hours),
            remaining: requests(awake_hours),
            freed_share: Some(f64::from(asleep_hours) / f64::from(asleep_hours + awake_hours)),
            ..GroupReport::default()
        }
    }

    fn arguments(price: Option<f64>) -> ReportArguments {
        ReportArguments {
            period: DAYS_MAX,
            cpu_price: price,
            memory_price: price.map(|price| price / 2.0),
            verbose: false,
        }
    }

    fn report(groups: Vec<GroupReport>, price: Option<f64>) -> ReportOutput {
        let savings = SavingsReport {
            groups,
            ..SavingsReport::default()
        };
        ReportOutput::new(savings, None, &arguments(price))
    }

    #[test]
    fn totals_keep_dry_runs_apart_and_extrapolate_each_group() {
        let groups = vec![
            group("real", RunMode::Real, 6, 18),
            group("day", RunMode::Dry, 12, 12),
            group("hour", RunMode::Dry, 1, 0),
            group("new", RunMode::Dry, 0, 0),
        ];

        let output = json!(report(groups, Some(0.5)));

        let total = |hours: f64, monthly: f64| {
            let cpus = monthly / (30.0 * 24.0);
            json!({
                "CpuHours": hours, "MemoryGibHours": hours * 2.0,
                "AverageCpus": cpus, "AverageMemoryGib": cpus * 2.0,
                "Money": hours, "MoneyPer30Days": monthly,
            })
        };
        assert_eq!(output["Totals"]["Released"], total(6.0, 180.0));
        assert_eq!(output["Totals"]["WouldRelease"], total(13.0, 1080.0));
        assert_eq!(output["Totals"]["Remaining"], total(30.0, 900.0));
        assert!(serde_json::from_value::<SavingsReport>(output).is_ok());
    }

    fn fleet() -> ReportOutput {
        let watched = GroupReport {
            unobserved_seconds: 600,
            wakes: 2,
            kept_awake_by: vec![AwakeCause {
                cause: "web is used by GET /\x1bhealth".to_owned(),
                seconds: 72_000,
                remedy: Some("List the monitor.".to_owned()),
            }],
            obstacle: Some("web is used by GET /health".to_owned()),
            ..group("staging", RunMode::Dry, 4, 20)
        };
        let preview = GroupReport {
            warnings: vec!["db has an emptyDir.".to_owned()],
            ..group("pr-42", RunMode::Real, 18, 6)
        };
        let controller = GroupReport {
            was_called: false,
            ..group("argocd", RunMode::Dry, 24, 0)
        };

        let savings = SavingsReport {
            until: 0,
            single_functions: 0,
            unread_namespaces: Vec::new(),
            groups: vec![controller, preview, watched],
            removed: RemovedGroups {
                count: 3,
                released: group("deleted", RunMode::Real, 10, 0).released,
            },
        };
        let nodes = vec![NearlyEmptyNode {
            name: "a".to_owned(),
            requested_ratio: 0.25,
            pods: vec!["shop/db-0".to_owned()],
        }];
        ReportOutput::new(savings, Some(nodes), &arguments(Some(0.5)))
    }

    #[test]
    fn text_begins_with_the_savings_and_what_is_in_the_way() {
        insta::assert_snapshot!(text::render(&fleet(), &arguments(Some(0.5))));
    }

    #[test]
    fn only_a_called_dry_run_with_an_obstacle_could_free_more() {
        for (mode, was_called, obstacle, expected) in [
            (RunMode::Dry, true, Some("db stays up"), true),
            (RunMode::Dry, true, None, false),
            (RunMode::Dry, false, Some("db stays up"), false),
            (RunMode::Real, true, Some("db stays up"), false),
        ] {
            let shop = GroupReport {
                was_called,
                obstacle: obstacle.map(str::to_owned),
                ..group("shop", mode, 0, 24)
            };

            let text = text::render(&report(vec![shop], None), &arguments(None));

            let has_potential = text.contains("up to 1.0 CPUs and 2.0 GiB more.");
            assert_eq!(has_potential, expected, "{text}");
        }
    }

    #[test]
    fn text_names_an_unread_namespace_with_or_without_groups() {
        for mut output in [fleet(), report(Vec::new(), None)] {
            output.savings.unread_namespaces = vec![slimfaas_api::report::UnreadNamespace {
                name: "huge".to_owned(),
                reason: "Deployment web is too large to read".to_owned(),
            }];

            let text = text::render(&output, &arguments(None));

            assert!(
                text.contains("the namespace huge, because Deployment web"),
                "{text}"
            );
        }
    }

    #[test]
    fn verbose_text_has_the_times_and_all_causes() {
        let verbose = ReportArguments {
            verbose: true,
            ..arguments(None)
        };

        let text = text::render(&fleet(), &verbose);

        assert!(
            text.contains("Observed for 24 h, and asleep for 4 h. Wakes: 2. Not observed: 10 min."),
            "{text}"
        );
        assert!(text.contains("Awake for 20 h: web is used by GET /health"));
    }

    #[test]
    fn rejects_periods_and_prices_out_of_range() {
        assert_eq!(parse_days("36h").unwrap(), 2);
        for period in ["0", "31d"] {
            assert!(parse_days(period).is_err(), "{period}");
        }
        for price in ["-1", "NaN", "inf", "$1"] {
            assert!(parse_price(price).is_err(), "{price}");
        }
    }
}
