//! Fair shares of unfinished runs and of requested schedules, by the same rule as in the queue.
//!
//! A namespace has a share of the limit of all jobs, a job has a share of that, and a client has a
//! share of its job's. So the largest holder is rejected first.

use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::share::{Headroom, Share, largest_share};

use crate::state::reply::Limit;
use crate::state::share::{Amount, AmountUnit};

/// Approximate size in bytes of a run's or schedule's rows, without its spec.
const ROW_BYTES: u64 = 256;

/// One item counts as at most one part in this many of the limit on bytes. On a small volume, a
/// large item is therefore neither rejected forever, nor keeps out all others.
const ITEM_BYTES_DIVISOR: u64 = 5;

/// An unfinished run or a requested schedule.
#[derive(Clone, Copy)]
pub(super) struct JobItem<'a> {
    pub(super) job: &'a FunctionId,
    pub(super) client: ClientId,
    pub(super) spec_bytes: u64,
    /// A started run keeps its spec, but has left the queue, so it counts only in bytes.
    pub(super) is_started: bool,
}

impl JobItem<'_> {
    fn amount(self, limits: ItemLimits) -> Amount {
        let bytes = (self.spec_bytes + ROW_BYTES).min(limits.total.bytes / ITEM_BYTES_DIVISOR);
        if self.is_started {
            Amount::bytes(bytes)
        } else {
            Amount::item(bytes)
        }
    }
}

/// The limits of one kind of item.
#[derive(Clone, Copy)]
pub(super) struct ItemLimits {
    /// Number of items of one job.
    pub(super) job_max: u32,
    /// Items of all jobs.
    pub(super) total: Amount,
}

/// The stored items that a new one competes with.
#[derive(Default)]
struct JobHoldings {
    total: Amount,
    /// The items that are charged to the same namespace.
    of_tenant: Amount,
    of_job: Amount,
    of_tenant_in_job: Amount,
    /// The client's items of all jobs.
    of_client: Amount,
    of_client_in_job: Amount,
}

impl JobHoldings {
    fn around<'a>(
        new: JobItem<'_>,
        stored: impl Iterator<Item = JobItem<'a>>,
        limits: ItemLimits,
    ) -> Self {
        let tenant = new.client.tenant(&new.job.namespace);
        let mut holdings = Self::default();
        for item in stored {
            let is_of_job = item.job == new.job;
            let is_of_tenant = item.client.tenant(&item.job.namespace) == tenant;
            // The gateway stands for the owners of jobs, which differ between namespaces.
            let is_of_client =
                item.client == new.client && (is_of_tenant || new.client != ClientId::Gateway);

            for (amount, includes_item) in [
                (&mut holdings.total, true),
                (&mut holdings.of_tenant, is_of_tenant),
                (&mut holdings.of_job, is_of_job),
                (&mut holdings.of_tenant_in_job, is_of_tenant && is_of_job),
                (&mut holdings.of_client, is_of_client),
                (&mut holdings.of_client_in_job, is_of_client && is_of_job),
            ] {
                if includes_item {
                    *amount = *amount + item.amount(limits);
                }
            }
        }
        holdings
    }
}

/// Checks that `new` may be added to the `stored` items of its kind. Limits are named as for runs.
pub(super) fn check_room<'a>(
    new: JobItem<'_>,
    stored: impl Iterator<Item = JobItem<'a>>,
    limits: ItemLimits,
) -> Result<(), Limit> {
    let held = JobHoldings::around(new, stored, limits);
    let added = new.amount(limits);

    let in_job = Share::new(limits.job_max.into(), held.of_job.count);
    if !in_job.admits(1) {
        return Err(Limit::JobRuns);
    }

    for unit in AmountUnit::ALL {
        let all = Share::new(unit.of(limits.total), unit.of(held.total));
        let tenant = all.of(unit.of(held.of_tenant));
        let mut job = tenant.of(unit.of(held.of_tenant_in_job));
        let mut client_headroom = Headroom::Ninth;
        if unit == AmountUnit::Bytes {
            // External callers may fill three quarters, which a private job must not use up.
            job = job.at_most(largest_share(limits.total.bytes) / 3 * 2);
            // The room that a client leaves must be enough for large specs.
            client_headroom = Headroom::Quarter;
        }
        let client = job.leaving(client_headroom, unit.of(held.of_client));

        for (share, exceeded) in [
            (all, Limit::AllJobRuns),
            (tenant, Limit::NamespaceShare),
            (job, Limit::AllJobRuns),
            (client, Limit::ClientShare),
        ] {
            if !share.admits(unit.of(added)) {
                return Err(exceeded);
            }
        }
    }

    if !in_job.of(held.of_client_in_job.count).admits(1) {
        return Err(Limit::ClientShare);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ItemLimits = ItemLimits {
        job_max: 90,
        total: Amount {
            count: 200,
            bytes: 1 << 20,
        },
    };

    fn item(job: &FunctionId, host: u8, spec_bytes: u64) -> JobItem<'_> {
        JobItem {
            job,
            client: ClientId::of([192, 0, 2, host].into()),
            spec_bytes,
            is_started: false,
        }
    }

    fn check(stored: &[JobItem<'_>], new: JobItem<'_>) -> Result<(), Limit> {
        check_room(new, stored.iter().copied(), LIMITS)
    }

    fn fill<'a>(stored: &mut Vec<JobItem<'a>>, new: JobItem<'a>) {
        while check(stored, new).is_ok() {
            stored.push(new);
        }
    }

    fn jobs() -> [FunctionId; 5] {
        ["a", "b", "c", "d", "e"].map(|name| FunctionId::new("demo", name))
    }

    #[test]
    fn many_jobs_and_clients_of_one_namespace_leave_room_for_another() {
        let jobs = jobs();
        let other = FunctionId::new("blog", "a");
        for spec_bytes in [2, 30_000] {
            let mut stored = Vec::new();
            for job in &jobs {
                for host in 1..20 {
                    fill(&mut stored, item(job, host, spec_bytes));
                }
            }

            let guest = JobItem {
                client: "namespace:demo".parse().unwrap(),
                ..item(&other, 1, 65_536)
            };
            assert_eq!(check(&stored, guest), Err(Limit::NamespaceShare));
            assert_eq!(check(&stored, item(&other, 100, 65_536)), Ok(()));
        }
    }

    #[test]
    fn one_client_leaves_room_in_every_job() {
        let jobs = jobs();
        for sizes in [[2, 2], [65_536, 2], [2, 65_536], [10_000, 500]] {
            let mut stored = Vec::new();
            for job in &jobs {
                for spec_bytes in sizes {
                    fill(&mut stored, item(job, 1, spec_bytes));
                }
            }

            for job in &jobs {
                assert_eq!(
                    check(&stored, item(job, 1, 65_536)),
                    Err(Limit::ClientShare)
                );
                assert_eq!(check(&stored, item(job, 2, 65_536)), Ok(()), "{sizes:?}");
            }
        }
    }

    #[test]
    fn many_clients_of_one_job_leave_room_for_other_jobs() {
        let [flooded, other, ..] = jobs();
        for (spec_bytes, exceeded) in [(2, Limit::JobRuns), (30_000, Limit::AllJobRuns)] {
            let mut stored = Vec::new();
            for host in 1..100 {
                fill(&mut stored, item(&flooded, host, spec_bytes));
            }

            assert_eq!(check(&stored, item(&flooded, 100, 65_536)), Err(exceeded));
            assert_eq!(check(&stored, item(&other, 100, 65_536)), Ok(()));
        }
    }

    #[test]
    fn items_above_the_limit_fit_and_leave_room_for_other_clients() {
        let [job, other, ..] = jobs();
        let mut stored = Vec::new();
        fill(&mut stored, item(&job, 1, 2 << 20));

        assert_eq!(stored.len(), 2);
        assert_eq!(check(&stored, item(&job, 2, 2)), Ok(()));
        assert_eq!(check(&stored, item(&other, 2, 2 << 20)), Ok(()));
    }

    #[test]
    fn a_private_job_leaves_room_for_the_external_callers_of_others() {
        let [private, public, ..] = jobs();
        let mut stored = Vec::new();
        for host in 1..100 {
            fill(&mut stored, item(&private, host, 30_000));
        }

        let mut external = LIMITS;
        external.total.bytes -= LIMITS.total.bytes / 4;
        let new = item(&public, 100, 30_000);
        assert_eq!(check_room(new, stored.into_iter(), external), Ok(()));
    }
}
