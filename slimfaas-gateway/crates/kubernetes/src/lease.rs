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
        Some(seen) => free_at(seen, me).clamp(now + Duration::from_millis(10), next),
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
    let api: Api<LeaseObject> = Api::namespaced(client, &me.namespace);
    let mut seen: Option<ObservedLease> = None;
    let mut held_until: Option<Instant> = None;
    loop {
        let began = clock::now();
        match timeout(RESPONSE_TIMEOUT, renew(&api, &me, &mut seen))
            .await
            .unwrap_or(Err(LeaseError::Timeout))
        {
            // Counted from before the write, while others count from after it.
            Ok(true) => held_until = Some(began + DURATION),
            Ok(false) => held_until = None,
            Err(LeaseError::Api(error)) if permissions.explain(&error) => {}
            Err(error) => {
                tracing::warn!(%error, lease = me.lease, "failed to check or renew the leader's lease; will retry")
            }
        }
        let now = clock::now();
        let holds = held_until.is_some_and(|until| now < until);
        announce(&leads, holds, &me);
        let mut next = next_check(seen.as_ref(), &me, now);
        if let Some(until) = held_until.filter(|_| holds) {
            next = next.min(until);
        }
        tokio::select! {
            biased;
            () = end.signaled() => break,
            () = sleep_until(next) => {}
        }
    }
    announce(&leads, false, &me);
    if held_until.is_some() {
        // Without an answer the lease expires.
        let _released = timeout(RESPONSE_TIMEOUT, release(&api, &me)).await.is_ok();
    }
}

fn announce(leads: &watch::Sender<bool>, holds: bool, me: &LeaseCandidate) {
    let changed = leads.send_if_modified(|leads| std::mem::replace(leads, holds) != holds);
    if changed {
        tracing::info!(leads = holds, lease = me.lease, "leadership changed");
    }
}

#[derive(Debug, thiserror::Error)]
enum LeaseError {
    #[error("no response from the API server in {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Api(#[from] Error),
}

/// Reads the lease and writes it if necessary. Returns whether this gateway holds it.
async fn renew(
    api: &Api<LeaseObject>,
    me: &LeaseCandidate,
    seen: &mut Option<ObservedLease>,
) -> Result<bool, LeaseError> {
    let object = api.get_opt(&me.lease).await?;
    let now = clock::now();
    *seen = object
        .as_ref()
        .map(|object| observe(object, seen.take(), now));
    match step(seen.as_ref(), me, now) {
        LeaseStep::Wait => Ok(false),
        LeaseStep::Create => {
            api.create(&PostParams::default(), &lease(me, &me.name, None))
                .await?;
            Ok(true)
        }
        LeaseStep::Take => {
            let Some(object) = object else {
                return Ok(false);
            };
            match api
                .replace(
                    &me.lease,
                    &PostParams::default(),
                    &lease(me, &me.name, Some(&object)),
                )
                .await
            {
                Ok(_) => Ok(true),
                // Another gateway was faster.
                Err(Error::Api(status)) if status.code == 409 => Ok(false),
                Err(error) => Err(error.into()),
            }
        }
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

async fn release(api: &Api<LeaseObject>, me: &LeaseCandidate) -> Result<(), Error> {
    if let Some(object) = api.get_opt(&me.lease).await? {
        api.replace(
            &me.lease,
            &PostParams::default(),
            &lease(me, "", Some(&object)),
        )
        .await?;
    }
    Ok(())
}

/// Builds the Lease that replaces `former`. An empty holder releases the lease.
fn lease(me: &LeaseCandidate, holder: &str, former: Option<&LeaseObject>) -> LeaseObject {
    let now = MicroTime(Timestamp::now());
    let former_spec = former.and_then(|former| former.spec.as_ref());
    let transitions = former_spec
        .and_then(|spec| spec.lease_transitions)
        .unwrap_or(0);
    let acquired = former_spec.and_then(|spec| spec.acquire_time.clone());
    let former_holder = former_spec.and_then(|spec| spec.holder_identity.as_deref());
    // A release is no transition.
    let is_same = former_spec.is_some() && (holder.is_empty() || former_holder == Some(holder));
    LeaseObject {
        metadata: ObjectMeta {
            name: Some(me.lease.clone()),
            namespace: Some(me.namespace.clone()),
            // Makes concurrent writes fail.
            resource_version: former.and_then(|former| former.metadata.resource_version.clone()),
            ..ObjectMeta::default()
        },
        spec: Some(LeaseSpec {
            holder_identity: Some(holder.to_owned()),
            lease_duration_seconds: Some(DURATION_SECONDS),
            acquire_time: acquired.filter(|_| is_same).or_else(|| Some(now.clone())),
            renew_time: Some(now),
            lease_transitions: Some(if is_same {
                transitions
            } else {
                transitions.saturating_add(1)
            }),
            ..LeaseSpec::default()
        }),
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

    #[test]
    fn lowest_ordinal_takes_a_free_lease_first() {
        let start = clock::now();
        let seen = |holder: &str| ObservedLease {
            holder: holder.to_owned(),
            version: None,
            since: start,
        };
        let check =
            |seen: Option<&ObservedLease>, ordinal, after: Duration, expected: LeaseStep| {
                let me = candidate("me", ordinal);
                assert_eq!(
                    step(seen, &me, start + after),
                    expected,
                    "{seen:?} {ordinal} {after:?}"
                );
            };
        let none = Duration::ZERO;
        check(None, 3, none, LeaseStep::Create);
        check(Some(&seen("me")), 3, none, LeaseStep::Take);
        check(Some(&seen("")), 0, none, LeaseStep::Take);
        check(Some(&seen("")), 1, none, LeaseStep::Wait);
        check(Some(&seen("")), 1, PER_ORDINAL, LeaseStep::Take);
        check(
            Some(&seen("other")),
            0,
            DURATION - Duration::from_millis(1),
            LeaseStep::Wait,
        );
        check(Some(&seen("other")), 0, DURATION, LeaseStep::Take);
        check(Some(&seen("other")), 2, DURATION, LeaseStep::Wait);
        check(
            Some(&seen("other")),
            2,
            DURATION + PER_ORDINAL * 2,
            LeaseStep::Take,
        );
    }

    #[test]
    fn checks_again_when_the_lease_may_become_free() {
        let start = clock::now();
        let me = candidate("me", 1);
        let other = ObservedLease {
            holder: "other".to_owned(),
            version: None,
            since: start,
        };
        assert_eq!(next_check(Some(&other), &me, start), start + PERIOD);
        let late = start + DURATION;
        assert_eq!(next_check(Some(&other), &me, late), late + PER_ORDINAL);
        let free = ObservedLease {
            holder: String::new(),
            ..other
        };
        assert_eq!(next_check(Some(&free), &me, start), start + PER_ORDINAL);
    }

    #[test]
    fn only_writes_extend_a_lease() {
        let start = clock::now();
        let object = |version: &str| LeaseObject {
            metadata: ObjectMeta {
                resource_version: Some(version.to_owned()),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some("other".to_owned()),
                ..LeaseSpec::default()
            }),
        };
        let first = observe(&object("1"), None, start);
        let later = start + Duration::from_secs(3);
        assert_eq!(observe(&object("1"), Some(first.clone()), later), first);
        assert_eq!(observe(&object("2"), Some(first), later).since, later);
    }
}
