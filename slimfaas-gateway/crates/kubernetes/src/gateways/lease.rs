//! Leader election by a `coordination.k8s.io` Lease. The leader scales down and creates Events.
//!
//! A holder counts as gone once its lease has not changed for its duration *on the local clock*:
//! clocks of different gateways are never compared. Gateways with lower ordinals take a free lease
//! sooner.
//!
//! The holder writes the duration into the lease. It is short while the API server is fast, for a
//! quick failover, and grows with the latency, so that renewals still arrive in time.

use std::time::Duration;

use futures::FutureExt;
use k8s_openapi::api::coordination::v1::{Lease as LeaseObject, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client, Error};
use slimfaas_kube_objects::client;
use slimfaas_kube_objects::client::{CONFLICT, RequestError};
use slimfaas_kube_objects::rbac::MissingPermissions;
use slimfaas_platform::clock::Instant;
use slimfaas_platform::workers::send_if_changed;
use slimfaas_platform::{clock, drain};
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout};

/// A holder that does not renew for this long loses the lease, unless it has asked for more.
/// Kubernetes' controllers have the same default.
const DURATION: Duration = Duration::from_secs(15);

/// Duration of the lease while the API server is at its slowest.
const DURATION_MAX: Duration = Duration::from_secs(30);

/// Requests that fit into a term. It must cover its own write and the next, which may be slower.
const REQUESTS_PER_TERM: u32 = 6;

/// Time by which each check shortens an extended duration again.
const DURATION_DECAY: Duration = Duration::from_millis(250);

/// Interval between checks of the lease; the holder renews it each time.
const PERIOD: Duration = Duration::from_secs(2);

/// Time in which the watches resume after a loss of the API server: their longest backoff.
const WATCH_RECOVERY: Duration = Duration::from_secs(30);

/// Maximum delay of a shutdown by the release of the lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The additional delay per ordinal.
const PER_ORDINAL: Duration = Duration::from_millis(500);

/// Minimum time between two checks.
const PAUSE_MIN: Duration = Duration::from_millis(10);

#[derive(Clone, Debug)]
pub(crate) struct LeaseCandidate {
    pub(crate) namespace: String,
    pub(crate) lease: String,
    pub(crate) name: String,
    pub(crate) ordinal: u32,
}

#[derive(Clone, Debug, PartialEq)]
struct ObservedLease {
    holder: String,
    /// The `resourceVersion`, which changes with each write.
    version: Option<String>,
    since: Instant,
    duration: Duration,
}

/// Returns the earliest time at which `candidate` may acquire a lease that it does not hold.
fn acquirable_at(observed: &ObservedLease, candidate: &LeaseCandidate) -> Instant {
    let held = if observed.holder.is_empty() {
        Duration::ZERO
    } else {
        observed.duration
    };
    observed.since + held + PER_ORDINAL * candidate.ordinal
}

/// Returns whether the lease is missing, is the candidate's own, or has become free for it.
fn may_write(observed: Option<&ObservedLease>, candidate: &LeaseCandidate, now: Instant) -> bool {
    observed.is_none_or(|observed| {
        observed.holder == candidate.name || now >= acquirable_at(observed, candidate)
    })
}

fn next_check(
    observed: Option<&ObservedLease>,
    candidate: &LeaseCandidate,
    now: Instant,
) -> Instant {
    let next = now + PERIOD;
    match observed.filter(|observed| observed.holder != candidate.name) {
        Some(observed) => acquirable_at(observed, candidate).clamp(now + PAUSE_MIN, next),
        None => next,
    }
}

/// Returns the duration that a lease needs if requests take `latency`.
fn duration_for(latency: Duration) -> Duration {
    (latency * REQUESTS_PER_TERM).clamp(DURATION, DURATION_MAX)
}

/// Holds the lease whenever possible, and releases it at the drain. `is_leader` is true only while
/// the lease is certainly held. `expiry` receives the end of the latest known term of any gateway.
///
/// Every gateway checks the lease regularly, so the checks also tell `is_view_stale`: it is true
/// once all of them have failed for as long as a term lasts, and until the watches have recovered.
pub(crate) async fn run(
    client: Client,
    candidate: LeaseCandidate,
    permissions: MissingPermissions,
    is_leader: watch::Sender<bool>,
    expiry: watch::Sender<Option<Instant>>,
    is_view_stale: watch::Sender<bool>,
    mut end: drain::Watch,
) {
    let name = candidate.lease.clone();
    let (held_until, terms) = watch::channel(None);
    // The first election gets the time of one term.
    expiry.send_replace(Some(clock::now() + DURATION));
    let mut election = Election {
        api: Api::namespaced(client, &candidate.namespace),
        candidate,
        observed: None,
        written: None,
        duration: DURATION,
        held_until,
        expiry,
    };

    tokio::select! {
        biased;
        () = end.signaled() => {}
        () = follow_terms(terms, &is_leader, &name) => {}
        () = election.contend(&permissions, &is_view_stale) => {}
    }

    announce(&is_leader, false, &name);
    let may_hold = election.held_until.borrow().is_some();
    if may_hold {
        // If the release fails, the lease expires.
        let _ = timeout(RELEASE_TIMEOUT, election.release()).await;
    }
}

/// Publishes whether this gateway leads. A term ends on time even while its renewal is pending.
async fn follow_terms(
    mut terms: watch::Receiver<Option<Instant>>,
    is_leader: &watch::Sender<bool>,
    lease: &str,
) {
    loop {
        let now = clock::now();
        let term_end = terms.borrow_and_update().filter(|end| now < *end);
        announce(is_leader, term_end.is_some(), lease);

        tokio::select! {
            biased;
            Ok(()) = terms.changed() => {}
            () = sleep_until(term_end.unwrap_or(now)), if term_end.is_some() => {}
            else => return,
        }
    }
}

fn announce(is_leader: &watch::Sender<bool>, leads: bool, lease: &str) {
    if send_if_changed(is_leader, leads) {
        tracing::info!(leads, lease, "leadership changed");
    }
}

/// One gateway's view of the election.
struct Election {
    api: Api<LeaseObject>,
    candidate: LeaseCandidate,
    observed: Option<ObservedLease>,
    /// The result of the last check's write, with which a renewal needs no read.
    written: Option<LeaseObject>,
    /// Duration of the next term.
    duration: Duration,
    /// End of the term that this gateway last wrote, unless it has seen another holder since.
    held_until: watch::Sender<Option<Instant>>,
    expiry: watch::Sender<Option<Instant>>,
}

impl Election {
    /// Acquires and renews the lease forever. After a failure, the current term runs out.
    async fn contend(
        &mut self,
        permissions: &MissingPermissions,
        is_view_stale: &watch::Sender<bool>,
    ) {
        let mut last_success = clock::now();
        let mut stale_until = clock::now();
        loop {
            let began = clock::now();
            self.duration = self.duration.saturating_sub(DURATION_DECAY).max(DURATION);

            if let Err(error) = self.check().await {
                if !permissions.report_if_request_denied(&error) {
                    tracing::warn!(
                        %error,
                        lease = self.candidate.lease,
                        "failed to check or renew the leader's lease; will retry"
                    );
                }
                if last_success.elapsed() >= DURATION {
                    stale_until = clock::now() + WATCH_RECOVERY;
                    send_if_changed(is_view_stale, true);
                }
                sleep_until(began + PERIOD).await;
            } else {
                last_success = clock::now();
                send_if_changed(is_view_stale, last_success < stale_until);
                sleep_until(next_check(self.observed.as_ref(), &self.candidate, began)).await;
            }
        }
    }

    /// Writes the lease if it is this gateway's, or free.
    async fn check(&mut self) -> Result<(), RequestError> {
        let current = match self.written.take() {
            Some(written) => Some(written),
            None => timed(self.api.get_opt(&self.candidate.lease), &mut self.duration).await?,
        };
        self.note(current.as_ref());

        if may_write(self.observed.as_ref(), &self.candidate, clock::now()) {
            return self.write(current.as_ref()).await;
        }
        self.held_until.send_replace(None);
        Ok(())
    }

    async fn write(&mut self, current: Option<&LeaseObject>) -> Result<(), RequestError> {
        let candidate = &self.candidate;
        let held = lease(candidate, &candidate.name, self.duration, current);
        // Counted from before the write, while others count from after it.
        let term_end = clock::now() + self.duration;

        // A write that shortens the term may take effect without a response.
        self.held_until
            .send_modify(|until| *until = until.map(|end| end.min(term_end)));

        let response = if current.is_some() {
            timed(
                self.api
                    .replace(&candidate.lease, &PostParams::default(), &held),
                &mut self.duration,
            )
            .await
        } else {
            timed(
                self.api.create(&PostParams::default(), &held),
                &mut self.duration,
            )
            .await
        };

        match response {
            Ok(written) => {
                self.note(Some(&written));
                self.written = Some(written);
                self.held_until.send_replace(Some(term_end));
            }
            // Another gateway was faster.
            Err(error) if error.code() == Some(CONFLICT) => {
                self.held_until.send_replace(None);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn note(&mut self, current: Option<&LeaseObject>) {
        let former = self.observed.take();
        self.observed = current.map(|object| observe(object, former, clock::now()));

        if let Some(observed) = &self.observed
            && !observed.holder.is_empty()
        {
            self.expiry
                .send_replace(Some(observed.since + observed.duration));
        }
    }

    async fn release(&self) -> Result<(), Error> {
        let name = &self.candidate.lease;
        if let Some(current) = self.api.get_opt(name).await?
            && observe(&current, None, clock::now()).holder == self.candidate.name
        {
            let free = lease(&self.candidate, "", DURATION, Some(&current));
            self.api
                .replace(name, &PostParams::default(), &free)
                .await?;
        }
        Ok(())
    }
}

/// Awaits a request, and extends the `duration` of later terms to suit its latency.
fn timed<T>(
    request: impl Future<Output = kube::Result<T>>,
    duration: &mut Duration,
) -> impl Future<Output = Result<T, RequestError>> {
    let began = clock::now();
    client::with_timeout(request).inspect(move |_| {
        *duration = duration_for(began.elapsed()).max(*duration);
    })
}

fn observe(object: &LeaseObject, former: Option<ObservedLease>, now: Instant) -> ObservedLease {
    let holder = object
        .spec
        .as_ref()
        .and_then(|spec| spec.holder_identity.clone())
        .unwrap_or_default();
    let version = object.metadata.resource_version.clone();

    match former.filter(|former| former.version == version) {
        Some(former) => former,
        None => ObservedLease {
            holder,
            version,
            since: now,
            duration: duration_of(object),
        },
    }
}

fn duration_of(object: &LeaseObject) -> Duration {
    let seconds = object
        .spec
        .as_ref()
        .and_then(|spec| spec.lease_duration_seconds);
    let seconds = seconds.and_then(|seconds| u64::try_from(seconds).ok());
    Duration::from_secs(seconds.unwrap_or(0)).clamp(DURATION, DURATION_MAX)
}

/// Builds the Lease that replaces `former`. An empty holder releases the lease.
fn lease(
    candidate: &LeaseCandidate,
    holder: &str,
    duration: Duration,
    former: Option<&LeaseObject>,
) -> LeaseObject {
    let former_spec = former.and_then(|former| former.spec.as_ref());

    LeaseObject {
        metadata: ObjectMeta {
            name: Some(candidate.lease.clone()),
            namespace: Some(candidate.namespace.clone()),
            // Makes concurrent writes fail.
            resource_version: former.and_then(|former| former.metadata.resource_version.clone()),
            ..ObjectMeta::default()
        },
        spec: Some(lease_spec(holder, duration, former_spec)),
    }
}

fn lease_spec(holder: &str, duration: Duration, former: Option<&LeaseSpec>) -> LeaseSpec {
    let now = MicroTime(Timestamp::now());
    let mut transitions = former.and_then(|spec| spec.lease_transitions).unwrap_or(0);
    let mut acquired = None;

    match former {
        // Neither a release nor a renewal is a transition.
        Some(spec) if holder.is_empty() || spec.holder_identity.as_deref() == Some(holder) => {
            acquired = spec.acquire_time.clone();
        }
        _ => transitions = transitions.saturating_add(1),
    }

    LeaseSpec {
        holder_identity: Some(holder.to_owned()),
        // Rounded up, so that others wait at least until the holder's term ends.
        lease_duration_seconds: i32::try_from(duration.as_millis().div_ceil(1000)).ok(),
        acquire_time: Some(acquired.unwrap_or_else(|| now.clone())),
        renew_time: Some(now),
        lease_transitions: Some(transitions),
        ..LeaseSpec::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(name: &str, ordinal: u32) -> LeaseCandidate {
        LeaseCandidate {
            namespace: "demo".to_owned(),
            lease: "slimfaas".to_owned(),
            name: name.to_owned(),
            ordinal,
        }
    }

    fn held_by(holder: &str, since: Instant) -> ObservedLease {
        ObservedLease {
            holder: holder.to_owned(),
            version: None,
            since,
            duration: DURATION,
        }
    }

    #[test]
    fn lowest_ordinal_takes_a_free_lease_first() {
        let start = clock::now();
        let almost_expired = DURATION - Duration::from_millis(1);
        assert!(may_write(None, &candidate("me", 3), start));

        for (holder, ordinal, after, expected) in [
            ("me", 3, Duration::ZERO, true),
            ("", 0, Duration::ZERO, true),
            ("", 1, Duration::ZERO, false),
            ("", 1, PER_ORDINAL, true),
            ("other", 0, almost_expired, false),
            ("other", 0, DURATION, true),
            ("other", 2, DURATION, false),
            ("other", 2, DURATION + PER_ORDINAL * 2, true),
        ] {
            let observed = held_by(holder, start);
            let found = may_write(Some(&observed), &candidate("me", ordinal), start + after);
            assert_eq!(found, expected, "{holder} {ordinal} {after:?}");
        }
    }

    #[test]
    fn checks_again_when_the_lease_may_become_free() {
        let start = clock::now();
        let candidate = candidate("me", 1);
        let late = start + DURATION;
        let other = held_by("other", start);
        let free = held_by("", start);

        assert_eq!(next_check(Some(&other), &candidate, start), start + PERIOD);
        assert_eq!(
            next_check(Some(&other), &candidate, late),
            late + PER_ORDINAL
        );
        assert_eq!(
            next_check(Some(&free), &candidate, start),
            start + PER_ORDINAL
        );
    }

    fn object(version: &str) -> LeaseObject {
        LeaseObject {
            metadata: ObjectMeta {
                resource_version: Some(version.to_owned()),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some("other".to_owned()),
                ..LeaseSpec::default()
            }),
        }
    }

    #[test]
    fn a_term_outlasts_the_next_renewal_of_a_slow_api_server() {
        assert_eq!(duration_for(Duration::from_millis(500)), DURATION);

        // Latencies vary between 2 and 5 seconds.
        let shortest = duration_for(Duration::from_secs(2)).saturating_sub(DURATION_DECAY);
        assert!(shortest > Duration::from_secs(5) * 2);
        assert!(duration_for(client::RESPONSE_TIMEOUT) > client::RESPONSE_TIMEOUT * 2);
    }

    #[test]
    fn a_term_outlasts_a_renewal_that_times_out() {
        assert!(DURATION > PERIOD + client::RESPONSE_TIMEOUT + PERIOD);
    }

    #[test]
    fn waits_for_the_holders_duration_within_limits() {
        let start = clock::now();
        let me = candidate("me", 0);

        for (written_ms, expected_secs) in [(1000, 15), (20_250, 21), (3_600_000, 30)] {
            let object = lease(&me, "other", Duration::from_millis(written_ms), None);
            let observed = observe(&object, None, start);
            assert_eq!(
                acquirable_at(&observed, &me),
                start + Duration::from_secs(expected_secs)
            );
        }
    }

    #[test]
    fn only_writes_extend_a_lease() {
        let start = clock::now();
        let first = observe(&object("1"), None, start);
        let later = start + Duration::from_secs(3);

        assert_eq!(observe(&object("1"), Some(first.clone()), later), first);
        assert_eq!(observe(&object("2"), Some(first), later).since, later);
    }
}
