//! The rules of Knative and of Kubernetes as published, with their defaults, reduced to the
//! decision.

use std::collections::VecDeque;

use crate::scaling::replicas::{Autoscaler, Observation};

/// Target utilization of the concurrency limit, for both autoscalers.
const TARGET: f64 = 0.7;
/// Concurrency limit assumed for a function without one.
const LIMIT_UNKNOWN: u32 = 100;

/// Knative's autoscaler: concurrency over a minute and over 6 s,
/// `pkg/autoscaler/scaling/autoscaler.go`.
#[derive(Debug, Default)]
pub struct Kpa {
    /// Mean calls at a time since the last decision.
    concurrency: VecDeque<(f64, f64)>,
    /// Time and call-seconds.
    last: (f64, f64),
    panic: Option<Panic>,
}

#[derive(Clone, Copy, Debug)]
struct Panic {
    since: f64,
    replicas: u32,
}

impl Autoscaler for Kpa {
    fn interval(&self) -> f64 {
        2.0
    }

    fn decide(&mut self, seen: &Observation<'_>) -> Option<u32> {
        let now = seen.now;
        let (at, before) = self.last;
        if now > at {
            self.concurrency
                .push_back((now, (seen.call_seconds - before) / (now - at)));
            self.last = (now, seen.call_seconds);
        }
        self.concurrency.retain(|(at, _)| *at > now - 60.0);
        let mean = |seconds: f64| {
            let recent = self
                .concurrency
                .iter()
                .filter(|(at, _)| *at > now - seconds)
                .map(|(_, calls)| calls);
            recent.clone().sum::<f64>() / recent.count().max(1) as f64
        };
        if self.concurrency.is_empty() {
            return None;
        }
        let target = TARGET * f64::from(seen.setup.limit.unwrap_or(LIMIT_UNKNOWN));
        let ready = seen.replicas_ready.max(1);
        let within = |replicas: u32| replicas.clamp(ready / 2, ready * 1000);
        let stable = within((mean(60.0) / target).ceil() as u32);
        let burst = (mean(6.0) / target).ceil() as u32;

        let panicked = self.panic.filter(|panic| panic.since + 60.0 >= now);
        let since = if burst >= 2 * ready {
            Some(now)
        } else {
            panicked.map(|panic| panic.since)
        };
        self.panic = since.map(|since| {
            let before = panicked.map_or(0, |panic| panic.replicas);
            Panic {
                since,
                replicas: before.max(stable).max(within(burst)),
            }
        });
        let replicas = self.panic.map_or(stable, |panic| panic.replicas);
        let floor = u32::from(seen.since_call < 90.0);
        Some(replicas.max(floor).max(seen.setup.replicas_min))
    }
}

/// The metric of a HorizontalPodAutoscaler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Calls at the gateway and in replicas, as KEDA's HTTP add-on reports them.
    Calls,
    /// CPU utilization with a target of 80 %, reported 15 s late as by the metrics server.
    Cpu,
}

/// Kubernetes' autoscaler: every 15 s, tolerance 10 %, up by 4 or by 100 % in 15 s, down after 300
/// s, `pkg/controller/podautoscaler/horizontal.go`.
#[derive(Debug)]
pub struct Hpa {
    metric: Metric,
    recommended: VecDeque<(f64, u32)>,
    /// Samples of time and CPU seconds.
    cpu: VecDeque<(f64, f64)>,
}

impl Hpa {
    pub fn new(metric: Metric) -> Self {
        Self {
            metric,
            recommended: VecDeque::new(),
            cpu: VecDeque::from([(0.0, 0.0)]),
        }
    }

    /// The value for all replicas, and the target for each.
    fn usage(&mut self, seen: &Observation<'_>) -> (f64, f64) {
        if self.metric == Metric::Calls {
            return (
                seen.calls(),
                seen.setup
                    .limit
                    .map_or(f64::from(LIMIT_UNKNOWN), |limit| TARGET * f64::from(limit)),
            );
        }
        self.cpu.push_back((seen.now, seen.cpu_seconds));
        if self.cpu.len() > 3 {
            self.cpu.pop_front();
        }
        let ((from, before), (to, after)) = (self.cpu[0], self.cpu[1]);
        let used = (after - before) / (to - from) / seen.setup.cores.min(64.0);
        (
            if to > from {
                used
            } else {
                0.8 * f64::from(seen.replicas_requested)
            },
            0.8,
        )
    }
}

impl Autoscaler for Hpa {
    fn interval(&self) -> f64 {
        15.0
    }

    fn decide(&mut self, seen: &Observation<'_>) -> Option<u32> {
        let (value, target) = self.usage(seen);
        let current = seen.replicas_requested;
        if current == 0 {
            return None;
        }
        let is_near = (1.0 - value / (target * f64::from(current))).abs() <= 0.1;
        let wanted = if is_near {
            current
        } else {
            ((value / target).ceil() as u32).max(1)
        };
        self.recommended.push_back((seen.now, wanted));
        self.recommended.retain(|(at, _)| *at >= seen.now - 300.0);
        let highest = self
            .recommended
            .iter()
            .map(|(_, replicas)| *replicas)
            .max()
            .unwrap_or(wanted);
        // Steps up are 15 s apart, so each may use the whole allowance.
        let replicas = if wanted < current {
            highest.min(current)
        } else {
            wanted.min((current + 4).max(2 * current))
        };
        let is_idle = seen.calls() == 0.0 && seen.since_call > 300.0;
        Some(if is_idle { 0 } else { replicas }.max(seen.setup.replicas_min))
    }
}
