//! The activity of this gateway's functions, and which of it has changed since a given version.

use std::collections::BTreeMap;

use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::usage::StoreStanding;
use slimfaas_registry::view::{Function, View};

use crate::activity::digest::{FUNCTIONS_MAX, FunctionActivity, Scope};

/// Time for which digests include the request that has woken a function, in milliseconds.
const WAKING_REQUEST_MS: u64 = 10_000;

#[derive(Default)]
pub(super) struct LocalActivity {
    functions: BTreeMap<FunctionId, VersionedActivity>,
    /// Version of the last scan that found a change.
    version: u64,
}

struct VersionedActivity {
    activity: FunctionActivity,
    /// Version of the scan that last saw this activity change.
    version: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ActivityScan {
    pub(super) version: u64,
    /// Nothing changes before the next announced call.
    pub(super) idle: bool,
}

/// The state of one function, compared with the previous scan.
enum Scanned {
    Changed(FunctionActivity),
    /// The activity is the same, but may change without an announcement.
    Busy,
    /// The next call will be announced.
    Idle,
}

impl LocalActivity {
    /// Reads all functions, and gives those that have changed a new version.
    pub(super) fn scan(&mut self, view: &View, standing: StoreStanding) -> ActivityScan {
        self.functions.retain(|id, _| view.function(id).is_some());

        let version = self.version + 1;
        let mut idle = true;
        for function in view.iter() {
            match self.scan_function(function, standing) {
                Scanned::Changed(activity) => {
                    let versioned = VersionedActivity { activity, version };
                    self.functions.insert(function.id.clone(), versioned);
                    self.version = version;
                    idle = false;
                }
                Scanned::Busy => idle = false,
                Scanned::Idle => {}
            }
        }

        ActivityScan {
            version: self.version,
            idle,
        }
    }

    fn scan_function(&self, function: &Function, standing: StoreStanding) -> Scanned {
        let activity = read(function, standing);
        if self.is_new(&activity) {
            return Scanned::Changed(activity);
        }
        if is_busy(&activity) {
            return Scanned::Busy;
        }

        // A call just before the subscription is not announced, so the counters are read again.
        function.live.calls.await_first_call();
        let activity = read(function, standing);
        if self.is_new(&activity) {
            Scanned::Changed(activity)
        } else {
            Scanned::Idle
        }
    }

    /// Returns whether peers must learn of this activity. Unused functions are never reported.
    fn is_new(&self, activity: &FunctionActivity) -> bool {
        match self.functions.get(&activity.id) {
            Some(previous) => previous.activity != *activity,
            None => activity.called != Tick::NEVER || is_busy(activity),
        }
    }

    /// Splits the functions that have changed after `since` (all without it) into at least one
    /// digest.
    pub(super) fn parts(&self, since: Option<u64>) -> Vec<(Scope, Vec<FunctionActivity>)> {
        let mut functions = self
            .functions
            .values()
            .filter(|function| since.is_none_or(|since| function.version > since))
            .map(|function| function.activity.clone())
            .peekable();

        let mut parts = Vec::new();
        loop {
            let part = functions.by_ref().take(FUNCTIONS_MAX).collect();
            let first = parts.is_empty();
            let last = functions.peek().is_none();
            let scope = match since {
                Some(_) => Scope::Changes,
                None => Scope::FullReport { first, last },
            };

            parts.push((scope, part));
            if last {
                return parts;
            }
        }
    }
}

fn read(function: &Function, standing: StoreStanding) -> FunctionActivity {
    let live = &function.live;
    let queue = live.local_queue();
    let reports_queue = standing == StoreStanding::Leader && queue.pending > 0;

    FunctionActivity {
        queue: reports_queue.then_some(queue),
        id: function.id.clone(),
        ejected: function.replicas_ejected(),
        called: live.calls.last_local_call(),
        in_flight: live.calls.in_flight.get(),
        waiting: live.calls.local_waiting(),
        work: live.calls.work.read(),
        example: live.examples.local(),
        browser_waited_at: live.browser_waited_at(),
        waking_request: live
            .waking_request()
            .filter(|request| clock::unix_millis().abs_diff(request.at) < WAKING_REQUEST_MS),
    }
}

fn is_busy(activity: &FunctionActivity) -> bool {
    activity.in_flight > 0 || activity.waiting > 0 || activity.queue.is_some()
}

#[cfg(test)]
mod tests {
    use slimfaas_registry::calls::PeerCalls;
    use slimfaas_registry::{FunctionReport, Registry};

    use super::*;

    fn report(name: &str) -> FunctionReport {
        FunctionReport::deployment(FunctionId::new("demo", name))
    }

    fn names(local: &LocalActivity, since: Option<u64>) -> Vec<String> {
        let parts = local.parts(since);
        parts
            .iter()
            .flat_map(|(_, part)| part.iter().map(|activity| activity.id.name.to_string()))
            .collect()
    }

    fn idle(version: u64) -> ActivityScan {
        ActivityScan {
            version,
            idle: true,
        }
    }

    fn active(version: u64) -> ActivityScan {
        ActivityScan {
            version,
            idle: false,
        }
    }

    fn part_sizes(local: &LocalActivity, since: Option<u64>) -> Vec<(Scope, usize)> {
        let parts = local.parts(since).into_iter();
        parts.map(|(scope, part)| (scope, part.len())).collect()
    }

    #[test]
    fn reports_only_changed_functions_again() {
        let registry = Registry::new("demo");
        registry.update(vec![report("a"), report("b")], &[]);
        let view = registry.view();
        let a = &view.route("a").unwrap().live.calls;
        let b = &view.route("b").unwrap().live.calls;
        let mut local = LocalActivity::default();

        assert_eq!(local.scan(&view, StoreStanding::Follower), idle(0));
        let whole = Scope::FullReport {
            first: true,
            last: true,
        };
        assert_eq!(part_sizes(&local, None), [(whole, 0)]);

        a.note_call(Tick(5));
        a.in_flight.enter();
        assert_eq!(local.scan(&view, StoreStanding::Follower), active(1));
        assert_eq!(local.scan(&view, StoreStanding::Follower), active(1));
        assert_eq!(names(&local, Some(0)), ["a"]);
        assert!(names(&local, Some(1)).is_empty());

        a.in_flight.leave();
        b.note_call(Tick(6));
        assert_eq!(local.scan(&view, StoreStanding::Follower), active(2));
        assert_eq!(local.scan(&view, StoreStanding::Follower), idle(2));
        assert_eq!(names(&local, Some(1)), ["a", "b"]);
        assert_eq!(names(&local, None), ["a", "b"]);

        // The activity of peers is not reported back.
        b.report_peers(PeerCalls {
            last_call: Tick(9),
            in_flight: 3,
            waiting: 3,
            ..PeerCalls::default()
        });
        assert_eq!(local.scan(&view, StoreStanding::Follower), idle(2));

        registry.remove(&FunctionId::new("demo", "a"));
        assert_eq!(
            local.scan(&registry.view(), StoreStanding::Follower),
            idle(2)
        );
        assert_eq!(names(&local, None), ["b"]);
    }

    #[test]
    fn splits_many_functions_into_several_digests() {
        let registry = Registry::new("demo");
        let reports = (0..=FUNCTIONS_MAX).map(|number| report(&format!("f{number:05}")));
        registry.update(reports.collect(), &[]);
        for function in registry.view().iter() {
            function.live.calls.note_call(Tick(1));
        }

        let mut local = LocalActivity::default();
        local.scan(&registry.view(), StoreStanding::Follower);

        let first = Scope::FullReport {
            first: true,
            last: false,
        };
        let last = Scope::FullReport {
            first: false,
            last: true,
        };
        assert_eq!(
            part_sizes(&local, None),
            [(first, FUNCTIONS_MAX), (last, 1)]
        );
        assert_eq!(
            part_sizes(&local, Some(0)),
            [(Scope::Changes, FUNCTIONS_MAX), (Scope::Changes, 1)]
        );
    }
}
