//! Probes one replica, and keeps the state of its pod up to date.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::OnceLock;
use std::time::Duration;

use rustix::process::Pid;
use slimfaas_model::failure::FailureSeverity;
use slimfaas_orchestrator::probe::{self, HealthPolicy, NeverReady, Probe, StartPolicy};
use slimfaas_platform::clock::{self, Instant};
use slimfaas_registry::pod::PodState;
use slimfaas_registry::start::StartPhase;
use slimfaas_registry::view::Address;
use tokio::time::sleep;

use crate::freeze;
use crate::function::Replica;
use crate::manifest::{Health, Placeholders};
use crate::supervisor::LocalOrchestrator;

/// Interval at which the reason why a starting replica is not ready is updated.
const DIAGNOSIS_PERIOD: Duration = Duration::from_millis(500);

/// Time after which a process that does not listen is reported.
const LISTEN_GRACE: Duration = Duration::from_secs(3);

/// Interval at which a starting replica is checked for listening on IPv6 only.
const IPV6_PERIOD: Duration = Duration::from_millis(50);

pub(super) fn ipv4_loopback(port: u16) -> Address {
    Address::Socket((Ipv4Addr::LOCALHOST, port).into())
}

/// The health check of one process, or of the server at a `debugUrl`.
pub(super) struct ReplicaProber<'a> {
    orchestrator: &'a LocalOrchestrator,
    replica: &'a Replica,
    health: &'a Health,
    probe: Probe,
    /// The address at which the process has passed its first probe.
    ready_at: OnceLock<Address>,
}

impl<'a> ReplicaProber<'a> {
    pub(super) fn new(
        orchestrator: &'a LocalOrchestrator,
        replica: &'a Replica,
        placeholders: Placeholders,
    ) -> Self {
        let health = &replica.entry.health;
        let probe = match &health.path {
            Some(path) => Probe::Http {
                path: placeholders.fill(path),
                protocol: replica.entry.spec.protocol,
            },
            None => Probe::Tcp,
        };

        Self {
            orchestrator,
            replica,
            health,
            probe,
            ready_at: OnceLock::new(),
        }
    }

    /// Returns the address of the process; that of IPv4 if it has never been ready.
    pub(super) fn address(&self, port: u16) -> Address {
        self.ready_at.get().cloned().unwrap_or(ipv4_loopback(port))
    }

    /// Follows a process from its start on; returns only if it never becomes ready.
    pub(super) async fn watch_process(&self, pid: Pid, port: u16) -> Result<!, NeverReady> {
        let address = self.wait_ready_on_loopback(port).await?;
        let address = self.ready_at.get_or_init(|| address);
        self.orchestrator
            .note_start(self.replica, StartPhase::Listening);
        self.set_state(PodState::Ready, address);

        if self.replica.entry.spec.freeze_for.is_none() {
            self.watch_health(address).await;
        }
        let freezing = freeze::while_unused(self.orchestrator, self.replica, pid, port, || {
            self.watch_health(address)
        });
        freezing.await
    }

    /// Follows the server at a `debugUrl`, which may start at any time.
    pub(super) async fn watch_external(&self, address: &Address) -> ! {
        self.set_state(PodState::Starting, address);
        while !self.passes(address, &self.probe).await {
            sleep(self.health.period).await;
        }

        self.set_state(PodState::Ready, address);
        self.watch_health(address).await
    }

    /// Returns the address at which the process becomes ready. A server that binds `localhost` may
    /// listen on only one of IPv4 and IPv6.
    async fn wait_ready_on_loopback(&self, port: u16) -> Result<Address, NeverReady> {
        let ipv4 = ipv4_loopback(port);
        let ipv6 = Address::Socket((Ipv6Addr::LOCALHOST, port).into());

        tokio::select! {
            biased;
            ready = self.wait_ready(&ipv4) => return ready.map(|()| ipv4),
            () = self.wait_for_only_ipv6(&ipv4, &ipv6) => {}
        }

        self.wait_ready(&ipv6).await?;
        Ok(ipv6)
    }

    async fn wait_for_only_ipv6(&self, ipv4: &Address, ipv6: &Address) {
        loop {
            sleep(IPV6_PERIOD).await;
            if self.passes(ipv6, &Probe::Tcp).await && !self.passes(ipv4, &Probe::Tcp).await {
                return;
            }
        }
    }

    async fn wait_ready(&self, address: &Address) -> Result<(), NeverReady> {
        let policy = StartPolicy {
            startup_timeout: self.health.startup_timeout,
            response_timeout: self.health.timeout,
        };

        tokio::select! {
            biased;
            ready = probe::wait_ready(address, &self.probe, policy) => ready,
            never = self.keep_diagnosing(address) => never,
        }
    }

    /// Keeps recording why the health check of a starting replica fails, and logs the first reason.
    async fn keep_diagnosing(&self, address: &Address) -> ! {
        let began = clock::now();
        let mut is_logged = false;
        loop {
            sleep(DIAGNOSIS_PERIOD).await;
            let Some(message) = self.diagnose(address, began).await else {
                continue;
            };

            if !is_logged {
                tracing::warn!(pod = %self.replica.pod, "not ready: {message}");
                is_logged = true;
            }
            self.orchestrator
                .set_unhealthy(self.replica, FailureSeverity::Slow, &message);
        }
    }

    async fn diagnose(&self, address: &Address, began: Instant) -> Option<String> {
        let Err(error) = probe::check(address, &self.probe, self.health.timeout).await else {
            return None;
        };

        let is_listening = self.passes(address, &Probe::Tcp).await;
        if is_listening && let Probe::Http { path, .. } = &self.probe {
            let path = slimfaas_config::without_query(&path.to_string());
            return Some(format!(
                "the health check at {address}{path} fails: {error}"
            ));
        }

        // A server that starts slowly does not listen yet either.
        if began.elapsed() < LISTEN_GRACE {
            return None;
        }
        Some(format!(
            "nothing listens at {address} yet; unless the server just starts slowly, check that it \
             uses the port in $PORT or {{port}}"
        ))
    }

    /// Follows the health of a replica that has been ready.
    async fn watch_health(&self, address: &Address) -> ! {
        let policy = HealthPolicy {
            period: self.health.period,
            timeout: self.health.timeout,
        };

        probe::watch_health(address, &self.probe, policy, |ready| {
            tracing::warn!(pod = %self.replica.pod, ready, "health changed");
            if ready {
                self.set_state(PodState::Ready, address);
            } else {
                self.set_state(PodState::Starting, address);
                let message = format!(
                    "it was ready, but its health check at {address} no longer passes; see \
                     `slimfaas logs {}`",
                    self.replica.function.name
                );
                self.orchestrator
                    .set_unhealthy(self.replica, FailureSeverity::Delayed, &message);
            }
        })
        .await
    }

    async fn passes(&self, address: &Address, probe: &Probe) -> bool {
        let outcome = probe::check(address, probe, self.health.timeout).await;
        outcome.is_ok()
    }

    fn set_state(&self, state: PodState, address: &Address) {
        self.orchestrator
            .set_pod(self.replica, state, Some(address.clone()));
    }
}
