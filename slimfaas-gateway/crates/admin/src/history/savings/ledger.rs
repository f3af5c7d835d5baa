//! The sleep of each group on each of the last 30 days, in a bounded size. Pure.
//!
//! Times are Unix seconds. The size of a record depends on its days, and not on its traffic.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_api::report::{DAYS_MAX, GroupReport, RemovedGroups, ResourceHours};
use slimfaas_model::codec::{self, Codec, Reader, Writer, record, tagged};
use slimfaas_model::hash::stable_hash;
use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::group::{GroupPhase, RunMode};

const HOUR_SECS: u64 = 3600;
const DAY_SECS: u64 = 24 * HOUR_SECS;
const TIMELINE_DAYS: u64 = 7;

/// Maximum size of the encoded ledger. In Base64, it must fit an object of 1 MiB.
const BYTES_MAX: usize = 740 << 10;

/// The part of that size for the namespaces that no longer have a group.
const REMOVED_BYTES_MAX: usize = BYTES_MAX / 4;

/// Maximum time between two samples that still counts as observed.
const GAP_SECS_MAX: u64 = 10;

/// Maximum number of causes of one group, since it may have any number of callers.
const CAUSES_MAX: usize = 6;

/// Identifies a record within its namespace. A recreated namespace may be another tenant's, and
/// estimates must not mix with real figures, so both get a new record.
pub fn record_key(namespace_uid: &str, group: &str, mode: RunMode) -> u64 {
    let mode = [u8::from(mode.is_dry())];
    stable_hash(&[namespace_uid.as_bytes(), group.as_bytes(), &mode])
}

/// The state of a group at one moment.
pub struct GroupSample {
    /// The phase that the scaler has decided.
    pub phase: GroupPhase,
    /// The reason why the group is not asleep.
    pub cause: Option<RecordedCause>,
    /// The group is in a dry run, and is up only because this gateway has just found its pods running.
    pub may_be_asleep: bool,
    /// A client has used a member since this gateway started.
    pub was_called: bool,
    /// Requests of all members while they are awake.
    pub requests: Resources,
    /// The part of them that is released.
    pub released: Resources,
}

tagged! {
    /// The kinds of causes that the report words or remedies differently.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum CauseKind {
        /// A client uses a member.
        Client = 0,
        /// The group cannot sleep when idle.
        Obstacle = 1,
        /// Any other reason.
        Other = 2,
    }
}

record! {
    /// A reason why a group is awake.
    #[derive(Clone, Debug)]
    pub struct RecordedCause {
        /// Its kind.
        pub kind: CauseKind,
        /// The member that a client uses, or else the reason as a clause.
        pub subject: String,
        /// The client, which may be of another namespace; empty if there is none or it is unknown.
        pub caller: String,
        /// The latest request or the details of the obstacle, which do not tell causes apart.
        pub example: String,
    }
}

impl RecordedCause {
    fn is_same(&self, other: &Self) -> bool {
        self.kind == other.kind && self.subject == other.subject && self.caller == other.caller
    }
}

record! {
    #[derive(Clone)]
    struct CauseSlot {
        cause: RecordedCause,
        /// Seconds of all causes that have had this slot, fading with age.
        weight: u64,
    }
}

record! {
    #[derive(Clone, Copy, Default)]
    struct ResourceSeconds {
        cpu_millis: u64,
        memory_mib: u64,
    }
}

impl ResourceSeconds {
    fn add(&mut self, requests: Resources, secs: u64) {
        let amount = requests.times(secs);
        self.cpu_millis = self.cpu_millis.saturating_add(amount.cpu_millis);
        self.memory_mib = self.memory_mib.saturating_add(amount.memory_bytes >> 20);
    }

    fn add_to(self, total: &mut ResourceHours) {
        total.cpu_hours += self.cpu_millis as f64 / (1000 * HOUR_SECS) as f64;
        total.memory_gib_hours += self.memory_mib as f64 / (1024 * HOUR_SECS) as f64;
    }
}

record! {
    #[derive(Clone, Copy, Default)]
    struct HourMinutes {
        observed: u8,
        asleep: u8,
    }
}

impl HourMinutes {
    fn symbol(self) -> char {
        if self.observed == 0 {
            return '-';
        }
        let ninths = 9.0 * f64::from(self.asleep) / f64::from(self.observed);
        char::from_digit(ninths.round() as u32, 10).unwrap_or('9')
    }
}

record! {
    #[derive(Clone, Default)]
    struct RecordedDay {
        /// Days since the Unix epoch.
        number: u64,
        observed_secs: u64,
        asleep_secs: u64,
        wakes: u64,
        released: ResourceSeconds,
        remaining: ResourceSeconds,
        /// The time of each of the group's cause slots.
        cause_secs: Vec<u64>,
        /// Empty once the day has left the timeline.
        hours: Vec<HourMinutes>,
    }
}

record! {
    /// The sleep of one group.
    #[derive(Clone, Default)]
    pub struct GroupRecord {
        since: u64,
        sampled_at: u64,
        /// Includes the days that have expired, so that two gateways can compare their records.
        observed_secs: u64,
        /// The group has slept since it was last in use.
        has_slept: bool,
        was_called: bool,
        is_dry: bool,
        causes: Vec<CauseSlot>,
        days: Vec<RecordedDay>,
    }
}

impl GroupRecord {
    /// Creates a record that begins at `now`.
    pub fn new(now: u64) -> Self {
        Self {
            since: now,
            sampled_at: now,
            ..Self::default()
        }
    }

    /// Marks the figures as estimates, which count in no total once the group is gone.
    pub fn mark_as_dry(&mut self) {
        self.is_dry = true;
    }

    /// Attributes the time since the last call to `sample`, which is `None` if the group's state is
    /// unknown. Returns the seconds that count as observed.
    pub fn observe(&mut self, sample: Option<&GroupSample>, now: u64) -> u64 {
        let previous = std::mem::replace(&mut self.sampled_at, now);
        let secs = now.saturating_sub(previous);
        let Some(sample) = sample else { return 0 };
        if secs > GAP_SECS_MAX {
            return 0;
        }
        // A group that has never slept has not done so before this gateway started either.
        if sample.may_be_asleep && self.days.iter().any(|day| day.asleep_secs > 0) {
            return 0;
        }

        let is_asleep = sample.phase == GroupPhase::Asleep;
        let has_woken = sample.phase.is_up() && std::mem::take(&mut self.has_slept);
        self.has_slept |= is_asleep;
        self.was_called |= sample.was_called;
        self.observed_secs += secs;
        let slot = sample.cause.as_ref().map(|cause| self.charge(cause, secs));

        let day = self.day_mut(previous / DAY_SECS);
        let remaining = sample.requests.zip(sample.released, u64::saturating_sub);
        day.observed_secs += secs;
        day.wakes += u64::from(has_woken);
        day.released.add(sample.released, secs);
        day.remaining.add(remaining, secs);
        if is_asleep {
            day.asleep_secs += secs;
        }
        if let Some(slot) = slot {
            *grow_to(&mut day.cause_secs, slot) += secs;
        }

        if previous / 60 < now / 60 {
            let hour = grow_to(&mut day.hours, (previous % DAY_SECS / HOUR_SECS) as usize);
            hour.observed = hour.observed.saturating_add(1);
            hour.asleep = hour.asleep.saturating_add(is_asleep.into());
        }
        secs
    }

    /// Returns the slot of a cause, by the Space-Saving algorithm (Metwally et al., 2005): a new
    /// cause takes over the lightest slot with its weight, so rare causes evict each other.
    fn charge(&mut self, cause: &RecordedCause, secs: u64) -> usize {
        let index = match self
            .causes
            .iter()
            .position(|slot| slot.cause.is_same(cause))
        {
            Some(index) => index,
            None if self.causes.len() < CAUSES_MAX => {
                let cause = cause.clone();
                self.causes.push(CauseSlot { cause, weight: 0 });
                self.causes.len() - 1
            }
            None => {
                let lightest = (0..CAUSES_MAX).min_by_key(|index| self.causes[*index].weight);
                let index = lightest.expect("there are slots");
                for day in &mut self.days {
                    *grow_to(&mut day.cause_secs, index) = 0;
                }
                index
            }
        };

        let slot = &mut self.causes[index];
        slot.cause.clone_from(cause);
        slot.weight += secs;
        index
    }

    fn day_mut(&mut self, number: u64) -> &mut RecordedDay {
        if let Some(index) = self.days.iter().rposition(|day| day.number == number) {
            return &mut self.days[index];
        }

        self.forget_before(first_day(DAYS_MAX, number * DAY_SECS));
        for day in &mut self.days {
            if day.number + TIMELINE_DAYS < number {
                day.hours = Vec::new();
            }
        }
        for slot in &mut self.causes {
            slot.weight -= slot.weight / DAYS_MAX;
        }

        self.days.push(RecordedDay {
            number,
            ..RecordedDay::default()
        });
        self.days.last_mut().expect("a day was just added")
    }

    fn forget_before(&mut self, first_day: u64) {
        self.days.retain(|day| day.number >= first_day);
        self.since = self.since.max(first_day * DAY_SECS);
    }

    /// Returns the last `count` hours, ending with the present one.
    fn hours(&self, count: u64, now: u64) -> impl Iterator<Item = HourMinutes> {
        let end = now / HOUR_SECS + 1;
        (end.saturating_sub(count)..end).map(|hour| {
            let day = self.days.iter().rfind(|day| day.number == hour / 24);
            let minutes = day.and_then(|day| day.hours.get((hour % 24) as usize));
            minutes.copied().unwrap_or_default()
        })
    }

    fn last_days(&self, days: u64, now: u64) -> impl Iterator<Item = &RecordedDay> {
        let first_day = first_day(days, now);
        self.days.iter().filter(move |day| day.number >= first_day)
    }

    /// Returns the causes in the last `days` with their seconds, the longest first.
    pub(super) fn causes(&self, days: u64, now: u64) -> Vec<(&RecordedCause, u64)> {
        let mut causes = Vec::new();
        for (index, slot) in self.causes.iter().enumerate() {
            let days = self.last_days(days, now);
            let secs: u64 = days.filter_map(|day| day.cause_secs.get(index)).sum();
            if secs > 0 {
                causes.push((&slot.cause, secs));
            }
        }

        causes.sort_by_key(|(_, secs)| Reverse(*secs));
        causes
    }

    /// Adds up the last `days`. The causes and the group's present state stay empty.
    pub(super) fn report(&self, days: u64, now: u64) -> GroupReport {
        let first_day = first_day(days, now);
        let since = self.since.max(first_day * DAY_SECS);
        let hours = self.hours(24 * TIMELINE_DAYS, now);
        let mut report = GroupReport {
            since: since * 1000,
            was_called: self.was_called,
            timeline: hours.map(HourMinutes::symbol).collect(),
            ..GroupReport::default()
        };

        for day in self.last_days(days, now) {
            report.observed_seconds += day.observed_secs;
            report.asleep_seconds += day.asleep_secs;
            report.wakes += day.wakes;
            day.released.add_to(&mut report.released);
            day.remaining.add_to(&mut report.remaining);
        }
        report.unobserved_seconds = self
            .sampled_at
            .saturating_sub(since + report.observed_seconds);
        report
    }
}

fn first_day(days: u64, now: u64) -> u64 {
    (now / DAY_SECS + 1).saturating_sub(days)
}

fn grow_to<T: Default>(items: &mut Vec<T>, index: usize) -> &mut T {
    items.resize_with(items.len().max(index + 1), T::default);
    &mut items[index]
}

/// The records of one namespace, by their [`record_key`].
type GroupRecords = BTreeMap<u64, GroupRecord>;

/// The records of all groups.
#[derive(Default)]
pub struct SavingsLedger {
    namespaces: BTreeMap<Arc<str>, GroupRecords>,
}

impl SavingsLedger {
    /// Returns the record of a group, which begins at `now` if there is none.
    pub fn entry(&mut self, namespace: &Arc<str>, key: u64, now: u64) -> &mut GroupRecord {
        let records = self.namespaces.entry(Arc::clone(namespace)).or_default();
        records.entry(key).or_insert_with(|| GroupRecord::new(now))
    }

    pub(super) fn get(&self, namespace: &str, key: u64) -> Option<&GroupRecord> {
        self.namespaces.get(namespace)?.get(&key)
    }

    /// Keeps the more complete record of each group. Gateways observe the same time, so a sum would
    /// count it twice.
    pub(super) fn merge(&mut self, other: Self) {
        for (namespace, records) in other.namespaces {
            for (key, mut record) in records {
                let own = self.entry(&namespace, key, record.since);
                if record.observed_secs > own.observed_secs {
                    // The sleep of a dry run exists only in the gateway that has decided it. A new
                    // gateway finds the pods running, which is no wake.
                    if record.is_dry {
                        record.has_slept &= own.has_slept;
                    }
                    *own = record;
                }
            }
        }
    }

    /// Adds up the real savings in the last `days` of the records that `is_removed` selects by
    /// their namespace and key. Those in `now_dry` are not counted as groups, since their groups
    /// still exist as dry runs.
    pub(super) fn removed(
        &self,
        is_removed: impl Fn(&str, u64) -> bool,
        now_dry: &BTreeSet<u64>,
        days: u64,
        now: u64,
    ) -> RemovedGroups {
        let mut removed = RemovedGroups::default();
        for (namespace, records) in &self.namespaces {
            for (key, record) in records {
                if record.is_dry || !is_removed(namespace, *key) {
                    continue;
                }

                let mut days = record.last_days(days, now).peekable();
                if days.peek().is_some() && !now_dry.contains(key) {
                    removed.count += 1;
                }
                for day in days {
                    day.released.add_to(&mut removed.released);
                }
            }
        }
        removed
    }

    /// Reduces the records of groups that have been gone for a day, which allows for a reinstall,
    /// to their real savings. Call it after all groups were sampled. Those of an unlisted namespace
    /// may still exist.
    pub(super) fn forget_removed(&mut self, is_listed: impl Fn(&str) -> bool, now: u64) {
        self.namespaces.retain(|namespace, records| {
            records.retain(|_, record| {
                let gone_days = now.saturating_sub(record.sampled_at) / DAY_SECS;
                if gone_days == 0 || !is_listed(namespace) {
                    return gone_days < DAYS_MAX;
                }

                record.causes = Vec::new();
                for day in &mut record.days {
                    day.cause_secs = Vec::new();
                    day.hours = Vec::new();
                }
                !record.is_dry && gone_days < DAYS_MAX
            });
            !records.is_empty()
        });
    }

    /// Enforces the size limit, and returns the size. Each namespace gets an equal share of what
    /// the smaller ones leave. Beyond that, it loses its oldest days, and then whole groups.
    pub(super) fn trim(&mut self, now: u64) -> usize {
        self.trim_removed(now);

        let mut namespaces = Vec::from_iter(&mut self.namespaces);
        namespaces.sort_by_cached_key(|(name, records)| Reverse(encoded_size(name, records)));

        let mut used = 0;
        while let Some((name, records)) = namespaces.pop() {
            let share = BYTES_MAX.saturating_sub(used) / (namespaces.len() + 1);
            let mut days = DAYS_MAX;
            while encoded_size(name, records) > share && days > 1 {
                days -= 1;
                for record in records.values_mut() {
                    record.forget_before(first_day(days, now));
                }
            }

            let mut size = encoded_size(name, records);
            while size > share
                && let Some(entry) = records.pop_last()
            {
                size -= entry.to_row().len();
            }
            used += size;
        }
        used
    }

    /// Forgets the namespaces that have been gone for longest, so that the others keep their days.
    fn trim_removed(&mut self, now: u64) {
        let mut removed = Vec::new();
        for (name, records) in &self.namespaces {
            let sampled_at = records.values().map(|record| record.sampled_at).max();
            if let Some(at) = sampled_at.filter(|at| at + DAY_SECS <= now) {
                removed.push((at, encoded_size(name, records), Arc::clone(name)));
            }
        }
        removed.sort_by_key(|(at, ..)| Reverse(*at));

        let mut used = 0;
        for (_, size, name) in removed {
            used += size;
            if used > REMOVED_BYTES_MAX {
                self.namespaces.remove(&name);
            }
        }
    }
}

fn encoded_size(namespace: &str, records: &GroupRecords) -> usize {
    namespace.len() + 1 + records.to_row().len()
}

impl Codec for SavingsLedger {
    fn write(&self, writer: &mut Writer) {
        self.namespaces.write(writer);
    }

    fn read(reader: &mut Reader) -> codec::Result<Self> {
        Codec::read(reader).map(|namespaces| Self { namespaces })
    }
}

#[cfg(test)]
mod tests;
