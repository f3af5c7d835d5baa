//! The activity of this gateway's functions, and which of it has changed since a given version.

use std::collections::BTreeMap;

use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::live::Live;
use slimfaas_registry::view::View;

use crate::activity::digest::{FUNCTIONS_MAX, FunctionActivity, Scope};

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

impl LocalActivity {
    pub(super) fn scan(&mut self, view: &View) -> ActivityScan {
        let next = self.version + 1;
        let mut changed = false;
        let mut idle = true;
        self.functions.retain(|id, _| view.function(id).is_some());
        for function in view.iter() {
            let mut activity = read(&function.id, &function.live);
            let known = self.functions.get(&function.id);
            if known.is_none() && activity.called == Tick::NEVER && !is_busy(&activity) {
                function.live.calls.await_first_call();
                activity = read(&function.id, &function.live);
                if activity.called == Tick::NEVER && !is_busy(&activity) {
                    continue;
                }
            }
            if known.is_none_or(|known| known.activity != activity) {
                changed = true;
                idle = false;
                self.functions.insert(
                    function.id.clone(),
                    VersionedActivity {
                        activity,
                        version: next,
                    },
                );
            } else if is_busy(&activity) {
                idle = false;
            } else {
                function.live.calls.await_first_call();
                idle &= read(&function.id, &function.live) == activity;
            }
        }
        if changed {
            self.version = next;
        }
        ActivityScan {
            version: self.version,
            idle,
        }
    }

    /// The functions that have changed after `since` (all without it), split into digests; at least
    /// one.
    pub(super) fn parts(&self, since: Option<u64>) -> Vec<(Scope, Vec<FunctionActivity>)> {
        let is_new = |known: &&VersionedActivity| since.is_none_or(|since| known.version > since);
        let functions: Vec<_> = self
            .functions
            .values()
            .filter(is_new)
            .map(|known| known.activity.clone())
            .collect();
        let mut parts: Vec<Vec<_>> = functions.chunks(FUNCTIONS_MAX).map(<[_]>::to_vec).collect();
        if parts.is_empty() {
            parts.push(Vec::new());
        }
        let last = parts.len() - 1;
        let scope = |index| match since {
            Some(_) => Scope::Changes,
            None => Scope::Everything {
                first: index == 0,
                last: index == last,
            },
        };
        parts
            .into_iter()
            .enumerate()
            .map(|(index, part)| (scope(index), part))
            .collect()
    }
}

fn read(id: &FunctionId, live: &Live) -> FunctionActivity {
    FunctionActivity {
        id: id.clone(),
        called: live.calls.last_local_call(),
        in_flight: live.calls.in_flight.get(),
        waiting: live.calls.waiting.get(),
        work: live.calls.work.read(),
    }
}

fn is_busy(activity: &FunctionActivity) -> bool {
    activity.in_flight > 0 || activity.waiting > 0
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use slimfaas_model::function::WorkloadKind;
    use slimfaas_registry::calls::PeerCalls;
    use slimfaas_registry::{FunctionReport, Registry};

    use super::*;

    fn report(name: &str) -> FunctionReport {
        FunctionReport {
            id: FunctionId::new("demo", name),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::default(),
            problems: Arc::default(),
            image: None,
            replicas_requested: 0,
            autoscaler: None,
            pods: Vec::new(),
        }
    }

    fn names(local: &LocalActivity, since: Option<u64>) -> Vec<String> {
        let parts = local.parts(since);
        parts
            .iter()
            .flat_map(|(_, part)| part.iter().map(|activity| activity.id.name.to_string()))
            .collect()
    }

    #[test]
    fn reports_only_changed_functions_again() {
        let registry = Registry::new("demo");
        ["a", "b"]
            .into_iter()
            .for_each(|name| registry.put(report(name)));
        let live = |name| {
            Arc::clone(
                &registry
                    .view()
                    .function(&FunctionId::new("demo", name))
                    .unwrap()
                    .live,
            )
        };
        let mut local = LocalActivity::default();
        assert_eq!(
            local.scan(&registry.view()),
            ActivityScan {
                version: 0,
                idle: true
            }
        );
        assert_eq!(
            local.parts(None),
            [(
                Scope::Everything {
                    first: true,
                    last: true
                },
                Vec::new()
            )]
        );

        live("a").calls.note_call(Tick(5));
        live("a").calls.in_flight.enter();
        assert_eq!(
            local.scan(&registry.view()),
            ActivityScan {
                version: 1,
                idle: false
            }
        );
        assert_eq!(
            local.scan(&registry.view()),
            ActivityScan {
                version: 1,
                idle: false
            }
        );
        assert_eq!(names(&local, Some(0)), ["a"]);
        assert_eq!(names(&local, Some(1)), [""; 0]);

        live("a").calls.in_flight.leave();
        live("b").calls.note_call(Tick(6));
        assert_eq!(
            local.scan(&registry.view()),
            ActivityScan {
                version: 2,
                idle: false
            }
        );
        assert_eq!(
            local.scan(&registry.view()),
            ActivityScan {
                version: 2,
                idle: true
            }
        );
        assert_eq!(
            (names(&local, Some(1)), names(&local, None)),
            (vec!["a".into(), "b".into()], vec!["a".into(), "b".into()])
        );
        live("b").calls.report_peers(PeerCalls {
            last_call: Tick(9),
            in_flight: 3,
            waiting: 3,
            ..PeerCalls::default()
        });
        assert_eq!(
            local.scan(&registry.view()),
            ActivityScan {
                version: 2,
                idle: true
            },
            "activity of peers is not reported"
        );

        registry.remove(&FunctionId::new("demo", "a"));
        assert_eq!(
            local.scan(&registry.view()),
            ActivityScan {
                version: 2,
                idle: true
            }
        );
        assert_eq!(names(&local, None), ["b"]);
    }

    #[test]
    fn splits_many_functions_into_several_digests() {
        let registry = Registry::new("demo");
        registry.update(
            (0..FUNCTIONS_MAX + 1)
                .map(|n| report(&format!("f{n:05}")))
                .collect(),
            &[],
        );
        registry
            .view()
            .functions()
            .iter()
            .for_each(|function| function.live.calls.note_call(Tick(1)));
        let mut local = LocalActivity::default();
        local.scan(&registry.view());
        let scopes: Vec<_> = local
            .parts(None)
            .iter()
            .map(|(scope, part)| (*scope, part.len()))
            .collect();
        let everything = |first, last| Scope::Everything { first, last };
        assert_eq!(
            scopes,
            [
                (everything(true, false), FUNCTIONS_MAX),
                (everything(false, true), 1)
            ]
        );
        let scopes: Vec<_> = local
            .parts(Some(0))
            .iter()
            .map(|(scope, part)| (*scope, part.len()))
            .collect();
        assert_eq!(
            scopes,
            [(Scope::Changes, FUNCTIONS_MAX), (Scope::Changes, 1)]
        );
    }
}
