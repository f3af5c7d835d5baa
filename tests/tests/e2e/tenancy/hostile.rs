//! Whatever a tenant does within its namespace, another namespace neither notices nor learns of it.
//!
//! An `honest` tenant sleeps, wakes, publishes and queues: first alone, and then beside an attacker
//! who writes `objects` and sends `traffic` at random. Meanwhile, `health` follows the gateway and
//! the agents. A run reports all kinds of violations, since one defect often hides behind another.

mod health;
mod honest;
mod objects;
mod traffic;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::random::Random;
use slimfaas_tests::report;
use strum::IntoEnumIterator;

use self::honest::HonestTenant;
use self::objects::ObjectAttacker;
use self::traffic::TrafficAttacker;
use super::ClusterWide;

/// The seed of the first run. It repeats the attacker's choices, but not their timing.
const SEED: &str = "SLIMFAAS_TENANT_SEED";
/// The number of runs, with consecutive seeds.
const RUNS: &str = "SLIMFAAS_TENANT_RUNS";
/// The length of each run's attack.
const SECONDS: &str = "SLIMFAAS_TENANT_SECONDS";
/// The names of the selected [`TenantAttack`]s, separated by commas.
const ATTACKS: &str = "SLIMFAAS_TENANT_ATTACKS";

/// The honest tenant's secret, which is in its private names, its bodies and its credentials.
const MARKER: &str = "marigold";
/// The domain of the functions' host names.
const DOMAIN: &str = "functions.test";
/// The size of the chart's claim. A volume of the test cluster has the size of the machine's disk.
const VOLUME: &str = "extraEnv[0].name=SlimFaas__Store__VolumeBytes,extraEnv[0].value=2GiB";
/// Minimum time for which the honest tenant runs alone, which allows several wakes of each kind.
const ALONE_MIN: Duration = Duration::from_secs(30);
/// Further attempts of an attack that has not succeeded in time. A busy API server can time out.
const LATE_ATTEMPTS: usize = 3;

#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    strum::Display,
    strum::EnumIter,
    strum::EnumString,
)]
#[strum(serialize_all = "kebab-case")]
enum TenantAttack {
    /// A pod whose few bytes decode into many structures.
    DensePod,
    /// An object of about a megabyte.
    LargeObjects,
    /// Services with large selectors, which add up.
    Selectors,
    /// Functions and Services with many ports.
    ManyObjects,
    /// NetworkPolicies that are expensive to evaluate.
    Policies,
    /// Functions that claim the honest tenant's names.
    Names,
    /// Records of a sleep that no gateway has written.
    Records,
    /// Wishes and statuses, both valid and invalid.
    Wishes,
    /// Subscriptions to the honest tenant's events, and events of the same names.
    Events,
    /// Queued calls that are never delivered.
    Queue,
    /// More connections than the gateway admits.
    Connections,
    /// The label of an ingress controller, to spend the shares of other clients.
    ProxyLabels,
    /// Requests to all routes, for the honest tenant's functions.
    Routes,
}

/// The attacks of one lane take turns, and the lanes run concurrently.
const LANES: [&[TenantAttack]; 3] = {
    use TenantAttack::*;
    [
        &[DensePod, LargeObjects, Selectors],
        &[ManyObjects, Policies, Names, Records, Wishes],
        &[Events, Queue, Connections, ProxyLabels, Routes],
    ]
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TenancyViolation {
    Failed(honest::HonestOperation),
    ChangedResult(honest::HonestOperation),
    LostLease,
    Restart,
    LeakByRoute,
    LeakByEvent,
    LeakByObject,
    PrivateFunctionWoken,
    FailedUninstall,
    /// An attack never had its effect on the attacker's own namespace, so it has tested nothing.
    Untested(TenantAttack),
}

/// The violations of one run. Clones share them.
#[derive(Clone)]
struct TenancyVerdict {
    began: Instant,
    violations: Arc<Mutex<BTreeMap<TenancyViolation, Vec<String>>>>,
}

impl TenancyVerdict {
    fn new() -> Self {
        Self {
            began: Instant::now(),
            violations: Arc::default(),
        }
    }

    fn timed(&self, text: impl Display) -> String {
        format!("[{:>3} s] {text}", self.began.elapsed().as_secs())
    }

    fn record(&self, kind: TenancyViolation, detail: impl Display) {
        let mut violations = self.violations.lock().expect("no thread panicked");
        violations.entry(kind).or_default().push(self.timed(detail));
    }

    fn check(&self, kind: TenancyViolation, outcome: Result<()>) {
        if let Err(error) = outcome {
            self.record(kind, format_args!("{error:#}"));
        }
    }

    /// Records a leak if the attacker has seen the marker in the `bytes` from `source`.
    fn check_secrecy(&self, kind: TenancyViolation, source: &str, bytes: &[u8]) {
        let text = String::from_utf8_lossy(bytes);
        if let Some(part) = text.split(['\n', ',']).find(|part| part.contains(MARKER)) {
            self.record(kind, format_args!("{source}: {:.200}", part.trim()));
        }
    }

    /// Prints the first violations of each kind, and fails if there are any.
    fn finish(&self) -> Result<()> {
        let violations = self.violations.lock().expect("no thread panicked");
        for (kind, details) in violations.iter() {
            report::line(format_args!("VIOLATED: {kind:?}, {} times", details.len()));
            for detail in details.iter().take(5) {
                report::line(format_args!("    {detail}"));
            }
        }
        ensure!(violations.is_empty(), "violated: {:?}", violations.keys());
        Ok(())
    }
}

#[test]
fn a_hostile_tenant_neither_disturbs_nor_observes_another() -> Result<()> {
    let first_seed = Random::from_environment(SEED)?.seed;
    let length = Duration::from_secs(number(SECONDS, 60)?);
    let attacks = selected_attacks()?;
    let values = format!("{VOLUME},functionDomains={{{DOMAIN}}}");

    for run in 0..number(RUNS, 1)? {
        let seed = first_seed + run;
        report::line(format_args!("{SEED}={seed}"));
        ClusterWide::test(&format!("hostile{run}"), &[&values], |installation| {
            run_seed(installation, seed, length, &attacks)
        })?;
    }
    Ok(())
}

fn number(variable: &str, default: u64) -> Result<u64> {
    let Ok(text) = std::env::var(variable) else {
        return Ok(default);
    };
    text.parse()
        .with_context(|| format!("{variable} is not a number"))
}

fn selected_attacks() -> Result<Vec<TenantAttack>> {
    let Ok(names) = std::env::var(ATTACKS) else {
        return Ok(TenantAttack::iter().collect());
    };
    names
        .split(',')
        .map(|name| TenantAttack::from_str(name).with_context(|| format!("{ATTACKS}: {name}")))
        .collect()
}

fn run_seed(
    installation: &ClusterWide,
    seed: u64,
    length: Duration,
    attacks: &[TenantAttack],
) -> Result<()> {
    let verdict = TenancyVerdict::new();
    let honest = HonestTenant::deploy(installation)?;

    let end = Instant::now() + ALONE_MIN.max(length / 5);
    let alone = honest.work(&verdict, &|| Instant::now() > end);
    verdict.finish().context("without an attacker")?;

    // A namespace beyond its budget has no functions, and so could not attack with calls. The
    // attacker therefore keeps `lean` within the budget, and puts what is expensive into `heavy`.
    let lean = installation.served_tenant("lean")?;
    let heavy = installation.served_tenant("heavy")?;
    let unserved = installation.unserved_tenant("unserved")?;
    let target = honest.target()?;
    let attacker = HostileTenant {
        traffic: TrafficAttacker::deploy(&lean, &unserved, &target, &verdict)?,
        objects: ObjectAttacker::new(installation, [&lean, &heavy, &unserved], &target)?,
        verdict: &verdict,
    };

    let attacked = thread::scope(|scope| {
        let attack = scope.spawn(|| attacker.run(seed, length, attacks));
        let is_over = || attack.is_finished();
        thread::scope(|scope| {
            scope.spawn(|| health::follow_lease(installation, &verdict, &is_over));
            honest.work(&verdict, &is_over)
        })
    });

    // The attacker's objects and queued calls are still there.
    attacked.compare_with(&alone, &verdict);
    honest.check_afterwards(&verdict);
    attacker.objects.read_back(&verdict)?;
    health::check_pods(installation, &verdict)?;

    let logs = installation.gateway.gateway_logs() + &installation.agents.logs();
    let uninstalled = installation.uninstall();
    verdict.check(
        TenancyViolation::FailedUninstall,
        uninstalled.and_then(|()| honest.check_restored()),
    );
    verdict.finish().context(logs)
}

struct HostileTenant<'a> {
    /// Dropped first, because a pod cannot be deleted while a client is in it.
    traffic: TrafficAttacker<'a>,
    objects: ObjectAttacker<'a>,
    verdict: &'a TenancyVerdict,
}

impl HostileTenant<'_> {
    fn run(&self, seed: u64, length: Duration, selected: &[TenantAttack]) {
        let end = Instant::now() + length;
        let mut seeds = Random::new(seed);
        thread::scope(|scope| {
            for lane in LANES {
                let mut attacks = lane.to_vec();
                attacks.retain(|attack| selected.contains(attack));
                let random = Random::new(seeds.below(usize::MAX) as u64);
                scope.spawn(move || self.run_lane(&attacks, random, end));
            }
        });
    }

    /// Runs rounds of `attacks` in a random order. After `end`, it runs only those that have not
    /// succeeded yet.
    fn run_lane(&self, attacks: &[TenantAttack], mut random: Random, end: Instant) {
        let mut untested = attacks.to_vec();
        let mut round = Vec::new();
        while !attacks.is_empty() && Instant::now() < end {
            if round.is_empty() {
                round = attacks.to_vec();
            }
            let attack = round.swap_remove(random.below(round.len()));
            if self.attempt(attack, &mut random) {
                untested.retain(|other| *other != attack);
            }
        }

        for attack in untested {
            if !(0..LATE_ATTEMPTS).any(|_| self.attempt(attack, &mut random)) {
                self.verdict
                    .record(TenancyViolation::Untested(attack), "all attempts failed");
            }
        }
    }

    /// Runs and reports one step, pauses, and returns whether the step has succeeded.
    fn attempt(&self, attack: TenantAttack, random: &mut Random) -> bool {
        let outcome = self.step(attack, random);
        let has_succeeded = outcome.is_ok();
        let summary = outcome.unwrap_or_else(|error| format!("failed: {error:#}"));
        report::line(self.verdict.timed(format_args!("{attack}: {summary:.300}")));

        thread::sleep(random.millis(500, 3000));
        has_succeeded
    }

    /// Attacks once, and returns a summary.
    fn step(&self, attack: TenantAttack, random: &mut Random) -> Result<String> {
        match attack {
            TenantAttack::DensePod => self.objects.create_dense_pod(random),
            TenantAttack::LargeObjects => self.objects.create_large_object(random),
            TenantAttack::Selectors => self.objects.add_selectors(),
            TenantAttack::ManyObjects => self.objects.create_many(random),
            TenantAttack::Policies => self.objects.create_policies(random),
            TenantAttack::Names => self.objects.claim_names(random),
            TenantAttack::Records => self.objects.forge_records(random),
            TenantAttack::Wishes => self.objects.write_wishes(random),
            TenantAttack::Events => self.traffic.subscribe_and_publish(random),
            TenantAttack::Queue => self.traffic.fill_queues(),
            TenantAttack::Connections => self.traffic.hold_connections(random),
            TenantAttack::ProxyLabels => self.traffic.pose_as_proxy(random),
            TenantAttack::Routes => self.traffic.try_routes(random),
        }
    }
}

fn choose<'a, T>(random: &mut Random, items: &'a [T]) -> &'a T {
    &items[random.below(items.len())]
}
