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

/// Returns the earliest time at which `me` may acquire a lease that it does not hold.
fn free_at(seen: &ObservedLease, me: &LeaseCandidate) -> Instant {
    let held = if seen.holder.is_empty() {
        Duration::ZERO
    } else {
        DURATION
    };
    seen.since + held + PER_ORDINAL * me.ordinal
}

fn step(seen: Option<&ObservedLease>, me: &LeaseCandidate, now: Instant) -> LeaseStep {
    match seen {
        None => LeaseStep::Create,
        Some(seen) if seen.holder == me.name || now >= free_at(seen, me) => LeaseStep::Take,
        Some(_) => LeaseStep::Wait,
    }
}

fn next_check(seen: Option<&ObservedLease>, me: &LeaseCandidate, now: Instant) -> Instant {
    let next = now + PERIOD;
    match seen.filter(|seen| seen.holder != me.name) {
        Some(seen) => free_at(seen, me).clamp(now + PAUSE_MIN, next),
        None => next,
    }
}

/// Holds the lease whenever possible, and releases it at the drain. `leads` is true only while the
/// lease is certainly held.
pub(crate) async fn run(
    client: Client,
    me: LeaseCandidate,
    permissions: MissingPermissions,
    leads: watch::Sender<bool>,
    mut end: drain::Watch,
) {
    let mut election = Election {
        api: Api::namespaced(client, &me.namespace),
        me,
        seen: None,
        held_until: None,
        leads,
    };

    loop {
        election.contend(&permissions).await;
        let next_attempt = election.publish(clock::now());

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
    me: LeaseCandidate,
    seen: Option<ObservedLease>,
    /// End of the term that this gateway last wrote, unless it has seen another holder since.
    held_until: Option<Instant>,
    leads: watch::Sender<bool>,
}

impl Election {
    /// Tries once to acquire or renew the lease. After a failure, the current term runs out.
    async fn contend(&mut self, permissions: &MissingPermissions) {
        let began = clock::now();
        let is_holder = timeout(RESPONSE_TIMEOUT, self.renew()).await;

        match is_holder.unwrap_or(Err(LeaseError::Timeout)) {
            // Counted from before the write, while others count from after it.
            Ok(true) => self.held_until = Some(began + DURATION),
            Ok(false) => self.held_until = None,
            Err(LeaseError::Api(error)) if permissions.explain(&error) => {}
            Err(error) => tracing::warn!(
                %error,
                lease = self.me.lease,
                "failed to check or renew the leader's lease; will retry"
            ),
        }
    }

    /// Publishes whether this gateway leads, and returns the time of the next check.
    fn publish(&self, now: Instant) -> Instant {
        let term_end = self.held_until.filter(|until| now < *until);
        self.announce(term_end);

        let next = next_check(self.seen.as_ref(), &self.me, now);
        term_end.map_or(next, |end| end.min(next))
    }

    fn announce(&self, term_end: Option<Instant>) {
        let leads = term_end.is_some();
        let has_changed = send_if_changed(&self.leads, leads);
        if has_changed {
            tracing::info!(leads, lease = self.me.lease, "leadership changed");
        }
    }

    /// Reads the lease and writes it if necessary. Returns whether this gateway holds it.
    async fn renew(&mut self) -> Result<bool, LeaseError> {
        let me = &self.me;
        let current = self.api.get_opt(&me.lease).await?;
        let now = clock::now();
        let former = self.seen.take();
        self.seen = current.as_ref().map(|object| observe(object, former, now));

        let params = PostParams::default();
        let held = lease(me, &me.name, current.as_ref());
        match step(self.seen.as_ref(), me, now) {
            LeaseStep::Wait => Ok(false),
            LeaseStep::Create => {
                self.api.create(&params, &held).await?;
                Ok(true)
            }
            LeaseStep::Take => match self.api.replace(&me.lease, &params, &held).await {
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
        let name = &self.me.lease;
        if let Some(current) = self.api.get_opt(name).await? {
            let free = lease(&self.me, "", Some(&current));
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
fn lease(me: &LeaseCandidate, holder: &str, former: Option<&LeaseObject>) -> LeaseObject {
    let former_spec = former.and_then(|former| former.spec.as_ref());

    LeaseObject {
        metadata: ObjectMeta {
            name: Some(me.lease.clone()),
            namespace: Some(me.namespace.clone()),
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
            let seen = held_by(holder, start);
            let found = step(Some(&seen), &candidate("me", ordinal), start + after);
            assert_eq!(found, expected, "{holder} {ordinal} {after:?}");
        }
    }

    #[test]
    fn checks_again_when_the_lease_may_become_free() {
        let start = clock::now();
        let me = candidate("me", 1);
        let late = start + DURATION;
        let other = held_by("other", start);
        let free = held_by("", start);

        assert_eq!(next_check(Some(&other), &me, start), start + PERIOD);
        assert_eq!(next_check(Some(&other), &me, late), late + PER_ORDINAL);
        assert_eq!(next_check(Some(&free), &me, start), start + PER_ORDINAL);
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
