//! Leader election by a `coordination.k8s.io` Lease. The leader scales down and creates Events.
//!
//! A holder counts as gone once its lease has not changed for its duration *on the local clock*:
//! clocks of different gateways are never compared. Gateways with lower ordinals take a free lease
//! sooner.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease as LeaseObject, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use kube::{Client, Error};
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::drain;
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout};

use crate::channel::send_if_changed;
use crate::client::CONFLICT;
use crate::rbac::MissingPermissions;

/// A holder that does not renew for this long loses the lease.
const DURATION: Duration = Duration::from_secs(8);
const DURATION_SECONDS: i32 = 8;

/// Interval between checks of the lease; the holder renews it each time.
const PERIOD: Duration = Duration::from_secs(2);

/// Timeout of one renewal. It is shorter than the lease time that remains after a missed renewal.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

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
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseStep {
    Create,
    Take,
    Wait,
}

/// Returns the earliest time at which `candidate` may acquire a lease that it does not hold.
fn acquirable_at(observed: &ObservedLease, candidate: &LeaseCandidate) -> Instant {
    let held = if observed.holder.is_empty() {
        Duration::ZERO
    } else {
        DURATION
    };
    observed.since + held + PER_ORDINAL * candidate.ordinal
}

fn step(observed: Option<&ObservedLease>, candidate: &LeaseCandidate, now: Instant) -> LeaseStep {
    match observed {
        None => LeaseStep::Create,
        Some(observed)
            if observed.holder == candidate.name || now >= acquirable_at(observed, candidate) =>
        {
            LeaseStep::Take
        }
        Some(_) => LeaseStep::Wait,
    }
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

/// Holds the lease whenever possible, and releases it at the drain. `is_leader` is true only while
/// the lease is certainly held.
pub(crate) async fn run(
    client: Client,
    candidate: LeaseCandidate,
    permissions: MissingPermissions,
    is_leader: watch::Sender<bool>,
    mut end: drain::Watch,
) {
    let mut election = Election {
        api: Api::namespaced(client, &candidate.namespace),
        candidate,
        observed: None,
        held_until: None,
        is_leader,
    };

    loop {
        election.try_acquire_or_renew(&permissions).await;
        let next_attempt = election.publish_leadership(clock::now());

        tokio::select! {
            biased;
            () = end.signaled() => break,
            () = sleep_until(next_attempt) => {}
        }
    }

    election.resign().await;
}

#[derive(Debug, thiserror::Error)]
enum LeaseError {
    #[error("no response from the API server in {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Api(#[from] Error),
}

/// One gateway's view of the election.
struct Election {
    api: Api<LeaseObject>,
    candidate: LeaseCandidate,
    observed: Option<ObservedLease>,
    /// End of the term that this gateway last wrote, unless it has seen another holder since.
    held_until: Option<Instant>,
    is_leader: watch::Sender<bool>,
}

impl Election {
    /// Tries once to acquire or renew the lease. After a failure, the current term runs out.
    async fn try_acquire_or_renew(&mut self, permissions: &MissingPermissions) {
        let began = clock::now();
        let is_holder = timeout(RESPONSE_TIMEOUT, self.renew()).await;

        match is_holder.unwrap_or(Err(LeaseError::Timeout)) {
            // Counted from before the write, while others count from after it.
            Ok(true) => self.held_until = Some(began + DURATION),
            Ok(false) => self.held_until = None,
            Err(LeaseError::Api(error)) if permissions.report_if_denied(&error) => {}
            Err(error) => tracing::warn!(
                %error,
                lease = self.candidate.lease,
                "failed to check or renew the leader's lease; will retry"
            ),
        }
    }

    /// Publishes whether this gateway leads, and returns the time of the next check.
    fn publish_leadership(&self, now: Instant) -> Instant {
        let term_end = self.held_until.filter(|until| now < *until);
        self.announce(term_end);

        let next = next_check(self.observed.as_ref(), &self.candidate, now);
        term_end.map_or(next, |end| end.min(next))
    }

    fn announce(&self, term_end: Option<Instant>) {
        let leads = term_end.is_some();
        let has_changed = send_if_changed(&self.is_leader, leads);
        if has_changed {
            tracing::info!(leads, lease = self.candidate.lease, "leadership changed");
        }
    }

    /// Reads the lease and writes it if necessary. Returns whether this gateway holds it.
    async fn renew(&mut self) -> Result<bool, LeaseError> {
        let candidate = &self.candidate;
        let current = self.api.get_opt(&candidate.lease).await?;
        let now = clock::now();
        let former = self.observed.take();
        self.observed = current.as_ref().map(|object| observe(object, former, now));

        let params = PostParams::default();
        let held = lease(candidate, &candidate.name, current.as_ref());
        match step(self.observed.as_ref(), candidate, now) {
            LeaseStep::Wait => Ok(false),
            LeaseStep::Create => {
                self.api.create(&params, &held).await?;
                Ok(true)
            }
            LeaseStep::Take => match self.api.replace(&candidate.lease, &params, &held).await {
                Ok(_) => Ok(true),
                // Another gateway was faster.
                Err(Error::Api(status)) if status.code == CONFLICT => Ok(false),
                Err(error) => Err(error.into()),
            },
        }
    }

    async fn resign(&self) {
        self.announce(None);
        if self.held_until.is_some() {
            // If the release fails, the lease expires.
            let _ = timeout(RESPONSE_TIMEOUT, self.release()).await;
        }
    }

    async fn release(&self) -> Result<(), Error> {
        let name = &self.candidate.lease;
        if let Some(current) = self.api.get_opt(name).await? {
            let free = lease(&self.candidate, "", Some(&current));
            self.api
                .replace(name, &PostParams::default(), &free)
                .await?;
        }
        Ok(())
    }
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
        },
    }
}

/// Builds the Lease that replaces `former`. An empty holder releases the lease.
fn lease(candidate: &LeaseCandidate, holder: &str, former: Option<&LeaseObject>) -> LeaseObject {
    let former_spec = former.and_then(|former| former.spec.as_ref());

    LeaseObject {
        metadata: ObjectMeta {
            name: Some(candidate.lease.clone()),
            namespace: Some(candidate.namespace.clone()),
            // Makes concurrent writes fail.
            resource_version: former.and_then(|former| former.metadata.resource_version.clone()),
            ..ObjectMeta::default()
        },
        spec: Some(lease_spec(holder, former_spec)),
    }
}

fn lease_spec(holder: &str, former: Option<&LeaseSpec>) -> LeaseSpec {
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
        lease_duration_seconds: Some(DURATION_SECONDS),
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
        }
    }

    #[test]
    fn lowest_ordinal_takes_a_free_lease_first() {
        let start = clock::now();
        let almost_expired = DURATION - Duration::from_millis(1);
        assert_eq!(step(None, &candidate("me", 3), start), LeaseStep::Create);

        for (holder, ordinal, after, expected) in [
            ("me", 3, Duration::ZERO, LeaseStep::Take),
            ("", 0, Duration::ZERO, LeaseStep::Take),
            ("", 1, Duration::ZERO, LeaseStep::Wait),
            ("", 1, PER_ORDINAL, LeaseStep::Take),
            ("other", 0, almost_expired, LeaseStep::Wait),
            ("other", 0, DURATION, LeaseStep::Take),
            ("other", 2, DURATION, LeaseStep::Wait),
            ("other", 2, DURATION + PER_ORDINAL * 2, LeaseStep::Take),
        ] {
            let observed = held_by(holder, start);
            let found = step(Some(&observed), &candidate("me", ordinal), start + after);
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
    fn only_writes_extend_a_lease() {
        let start = clock::now();
        let first = observe(&object("1"), None, start);
        let later = start + Duration::from_secs(3);

        assert_eq!(observe(&object("1"), Some(first.clone()), later), first);
        assert_eq!(observe(&object("2"), Some(first), later).since, later);
    }
}
