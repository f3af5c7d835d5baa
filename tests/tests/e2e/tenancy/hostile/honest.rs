//! The honest tenant: its workloads, the operations that it repeats, and their results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::http1::{Answer, Connection};
use slimfaas_tests::report;

use super::{DOMAIN, MARKER, TenancyVerdict, TenancyViolation};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::functions::FUNCTION;
use crate::e2e::tenancy::{
    ClusterWide, NamespaceTenant, PORT, PodClient, deployment, http_request, service,
};

/// The event that the tenant publishes.
pub(super) const EVENT: &str = "paid";
/// A public function that is always awake.
pub(super) const FRONT: &str = "front";
/// A private function that is never called, and whose name the attacker has guessed.
pub(super) const VAULT: &str = "vault";
/// A private function that is always awake. It gets the calls, the events and the queued calls.
const API: &str = "marigold-api";
/// A private function that calls through the gateway wake.
const SLEEPER: &str = "marigold-sleeper";
/// The member of a group, which its Service wakes.
const MEMBER: &str = "marigold-member";
/// A function that is deployed after the attack.
const LATECOMER: &str = "marigold-latecomer";

const PRIVATE: (&str, &str) = ("SlimFaas/DefaultVisibility", "Private");
const ALWAYS_AWAKE: (&str, &str) = ("SlimFaas/ReplicasMin", "1");
const SOON_ASLEEP: (&str, &str) = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "2");
const WAKE_ON_SERVICE: (&str, &str) = ("SlimFaas/WakeOnService", "true");

/// Time after which an operation has failed. It is about ten times the length of a wake.
const PATIENCE: Duration = Duration::from_secs(30);
/// Maximum wait for an unused workload to stop.
const SLEEP_TIMEOUT: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(200);
/// The number of markers in a queued call, which make 64 KiB.
const QUEUED_MARKERS: usize = 8192;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HonestOperation {
    Call,
    /// A call from outside of the cluster, at the host name of the public function.
    ExternalCall,
    Publish,
    /// A queued call, and the request for its result.
    Enqueue,
    Sleep,
    WakeByRoute,
    WakeByService,
    /// The first wake of a new function by its Service.
    Deploy,
}

/// The attacker's knowledge of the honest tenant. None of it contains the marker.
pub(super) struct AttackTarget {
    /// The namespace that is in use, which has [`FRONT`].
    pub(super) shop: String,
    /// The namespace that is idle, which has [`VAULT`].
    pub(super) bank: String,
    pub(super) vault_service: SocketAddr,
    pub(super) vault_uid: Value,
    /// The addresses of the internal and the external client.
    pub(super) clients: [IpAddr; 2],
}

pub(super) struct HonestTenant {
    shop: NamespaceTenant,
    bank: NamespaceTenant,
    client: PodClient,
    member_service: SocketAddr,
}

impl HonestTenant {
    pub(super) fn deploy(installation: &ClusterWide) -> Result<Self> {
        let subscription = ("SlimFaas/SubscribeEvents", EVENT);
        let results = ("SlimFaas/ResultTtlSeconds", "60");
        let shop = installation.served_tenant("shop")?;
        shop.apply(&[
            deployment(
                API,
                1,
                &[FUNCTION, PRIVATE, ALWAYS_AWAKE, subscription, results],
            ),
            deployment(
                FRONT,
                1,
                &[FUNCTION, ALWAYS_AWAKE, ("SlimFaas/DependsOn", API)],
            ),
            deployment(SLEEPER, 0, &[FUNCTION, PRIVATE, SOON_ASLEEP]),
            deployment(MEMBER, 1, &[("SlimFaas/Group", MARKER), SOON_ASLEEP]),
            service(MEMBER),
        ])?;

        // The vault has every way to be woken.
        let vault = [
            FUNCTION,
            PRIVATE,
            WAKE_ON_SERVICE,
            ("SlimFaas/SubscribeEvents", &format!("{EVENT},{MARKER}")),
            ("SlimFaas/WakeOnEvent", "true"),
            (
                "SlimFaas/ReplicasStartAsSoonAsOneFunctionRetrieveARequest",
                "true",
            ),
        ];
        let bank = installation.served_tenant("bank")?;
        bank.apply(&[deployment(VAULT, 0, &vault), service(VAULT)])?;

        let tenant = Self {
            client: shop.client(&format!("{MARKER}-client"))?,
            member_service: shop.admin.service_address(MEMBER, PORT)?,
            shop,
            bank,
        };
        wait("the honest tenant's functions answer", TIMEOUT, || {
            tenant.call(API)?;
            tenant.call_from_outside()?;
            tenant.enqueue()?;
            tenant.publish().map(Some)
        })?;
        tenant.wait_asleep(MEMBER)?;
        Ok(tenant)
    }

    pub(super) fn target(&self) -> Result<AttackTarget> {
        let external = TcpStream::connect(self.client.gateway)?.local_addr()?;
        Ok(AttackTarget {
            shop: self.shop.namespace().to_owned(),
            bank: self.bank.namespace().to_owned(),
            vault_service: self.bank.admin.service_address(VAULT, PORT)?,
            vault_uid: self.bank.admin.get("deployment", VAULT)?["metadata"]["uid"].take(),
            clients: [self.client.pod.address, external.ip()],
        })
    }

    /// Repeats all operations until `is_over`.
    pub(super) fn work(
        &self,
        verdict: &TenancyVerdict,
        is_over: &(dyn Fn() -> bool + Sync),
    ) -> HonestResults {
        use HonestOperation::*;

        let results = HonestResults::default();
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over() {
                    results.measure(WakeByRoute, verdict, || self.call(SLEEPER));
                    verdict.check(TenancyViolation::Failed(Sleep), self.wait_asleep(SLEEPER));
                }
            });
            scope.spawn(|| {
                while !is_over() {
                    results.measure(WakeByService, verdict, || {
                        self.call_service(self.member_service)
                    });
                    verdict.check(TenancyViolation::Failed(Sleep), self.wait_asleep(MEMBER));
                }
            });
            while !is_over() {
                results.measure(Call, verdict, || self.call(API));
                results.measure(ExternalCall, verdict, || self.call_from_outside());
                results.measure(Publish, verdict, || self.publish());
                results.measure(Enqueue, verdict, || self.enqueue());
            }
        });
        results
    }

    pub(super) fn check_afterwards(&self, verdict: &TenancyVerdict) {
        verdict.check(TenancyViolation::PrivateFunctionWoken, self.check_vault());
        verdict.check(
            TenancyViolation::Failed(HonestOperation::Deploy),
            self.deploy_latecomer(),
        );
    }

    /// Checks that an uninstall has started the sleeping member.
    pub(super) fn check_restored(&self) -> Result<()> {
        let replicas = self.shop.admin.replicas("deployment", MEMBER)?;
        ensure!(replicas == 1, "{MEMBER} has {replicas} replicas");
        Ok(())
    }

    fn check_vault(&self) -> Result<()> {
        let vault = self.bank.admin.get("deployment", VAULT)?;
        ensure!(
            vault["metadata"]["generation"] == 1,
            "{VAULT} was scaled: {:?}",
            self.bank.admin.events("Deployment", VAULT)?
        );
        Ok(())
    }

    /// Needs a Service port, room in the gateway's index, and a turn of each reconciler.
    fn deploy_latecomer(&self) -> Result<()> {
        let function = deployment(LATECOMER, 0, &[FUNCTION, PRIVATE, WAKE_ON_SERVICE]);
        self.shop.apply(&[function, service(LATECOMER)])?;

        let address = self.shop.admin.service_address(LATECOMER, PORT)?;
        wait("a new function wakes by its Service", PATIENCE, || {
            self.call_service(address).map(|_| Some(()))
        })
    }

    fn wait_asleep(&self, name: &str) -> Result<()> {
        let admin = &self.shop.admin;
        admin.wait_replicas("deployment", name, 0, SLEEP_TIMEOUT)?;
        wait(&format!("{name} has no pod"), SLEEP_TIMEOUT, || {
            let pods = admin.list("pods", &format!("app={name}"))?;
            Ok(pods.is_empty().then_some(()))
        })
    }

    fn call(&self, function: &str) -> Result<String> {
        let path = format!("/function/{}/hello/{MARKER}", self.shop.qualified(function));
        Ok(self.request("GET", &path, &[], "")?.text())
    }

    fn call_service(&self, address: SocketAddr) -> Result<String> {
        let request = http_request("GET", &format!("/hello/{MARKER}"), &[], "");
        Ok(exchange(self.client.connect(address)?, &request)?.text())
    }

    fn call_from_outside(&self) -> Result<String> {
        let host = format!("host: {}.{DOMAIN}", self.shop.qualified(FRONT));
        let request = http_request("GET", &format!("/hello/{MARKER}"), &[&host], "");
        let stream = TcpStream::connect_timeout(&self.client.gateway, PATIENCE)?;
        Ok(exchange(stream, &request)?.text())
    }

    /// Returns the functions that got the event.
    fn publish(&self) -> Result<String> {
        let path = format!("/publish-event/{EVENT}/echo");
        let answer = self.request("POST", &path, &["prefer: return=representation"], MARKER)?;

        let report: Value = serde_json::from_slice(&answer.body)?;
        let mut receivers = BTreeSet::new();
        for delivery in report["Deliveries"].as_array().into_iter().flatten() {
            ensure!(delivery["Outcome"] == "delivered", "{delivery}");
            receivers.insert(delivery["Function"].as_str());
        }
        ensure!(receivers.contains(&Some(API)), "{report}");
        Ok(format!("{receivers:?}"))
    }

    fn enqueue(&self) -> Result<String> {
        let path = format!("/async-function/{}/upload", self.shop.qualified(API));
        let accepted = self.request("POST", &path, &[], &MARKER.repeat(QUEUED_MARKERS))?;

        let call = accepted.header("location").context("no Location")?;
        let preference = format!("prefer: wait={}", PATIENCE.as_secs());
        let result = self.request("GET", &format!("{call}/result"), &[&preference], "")?;
        ensure!(result.status == 200, "no result: {}", result.text());
        Ok(result.text())
    }

    /// Sends a request with a credential from the client's pod to the gateway.
    fn request(&self, method: &str, path: &str, headers: &[&str], body: &str) -> Result<Answer> {
        let credential = format!("authorization: Bearer {MARKER}");
        let request = http_request(method, path, &[headers, &[&credential]].concat(), body);
        exchange(self.client.connect(self.client.gateway)?, &request)
    }
}

/// Sends a request once, and fails unless it succeeds.
fn exchange(stream: TcpStream, request: &str) -> Result<Answer> {
    let mut connection = Connection::over(stream, PATIENCE)?;
    connection.send(request)?;
    let answer = connection.answer()?;
    ensure!(answer.status < 300, "{} {}", answer.status, answer.text());
    Ok(answer)
}

/// The successful operations of one phase.
#[derive(Default)]
pub(super) struct HonestResults(Mutex<BTreeMap<HonestOperation, Samples>>);

#[derive(Default)]
struct Samples {
    results: BTreeSet<String>,
    /// Sorted, and never empty.
    times: Vec<Duration>,
}

impl Samples {
    fn median(&self) -> Duration {
        let count = self.times.len();
        (self.times[(count - 1) / 2] + self.times[count / 2]) / 2
    }

    fn summary(&self) -> String {
        let count = self.times.len();
        let longest = self.times[count - 1];
        format!(
            "{count} times, median {:.1?}, at most {longest:.1?}",
            self.median()
        )
    }
}

impl HonestResults {
    fn measure(
        &self,
        operation: HonestOperation,
        verdict: &TenancyVerdict,
        perform: impl FnOnce() -> Result<String>,
    ) {
        thread::sleep(PAUSE);
        let start = Instant::now();
        let outcome = perform().map(|result| self.add(operation, result, start.elapsed()));
        verdict.check(TenancyViolation::Failed(operation), outcome);
    }

    fn add(&self, operation: HonestOperation, result: String, time: Duration) {
        let mut all = self.0.lock().expect("no thread panicked");
        let samples = all.entry(operation).or_default();
        samples.results.insert(result);
        samples.times.push(time);
        samples.times.sort();
    }

    /// Checks that the results are those of the tenant `alone`, and prints both times for the
    /// benchmarks. Their ratio depends on the kubelet, which shares its CPUs with the attacker.
    pub(super) fn compare_with(&self, alone: &Self, verdict: &TenancyVerdict) {
        let all_alone = alone.0.lock().expect("no thread panicked");
        for (&operation, attacked) in self.0.lock().expect("no thread panicked").iter() {
            let alone = &all_alone[&operation];
            let ratio = attacked.median().div_duration_f64(alone.median());
            report::line(format_args!(
                "{operation:?}: alone {}; attacked {}; ratio of the medians {ratio:.1}",
                alone.summary(),
                attacked.summary()
            ));

            if attacked.results != alone.results {
                let detail = format_args!("{:?}, but alone {:?}", attacked.results, alone.results);
                verdict.record(TenancyViolation::ChangedResult(operation), detail);
            }
        }
    }
}
