//! The rules of Knative and of Kubernetes as published, with their defaults, reduced to the
//! decision.

use std::collections::VecDeque;

use crate::scaling::replicas::{Autoscaler, Observation};

/// Target utilization of the concurrency limit, for both autoscalers.
const TARGET: f64 = 0.7;
/// Concurrency limit assumed for a function without one.
const LIMIT_UNKNOWN: u32 = 100;

// Knative's defaults. Times are in seconds.
const STABLE_WINDOW: f64 = 60.0;
const PANIC_WINDOW: f64 = 6.0;
const PANIC_THRESHOLD: u32 = 2;
const MAX_SCALE_UP_RATE: u32 = 1000;
const MAX_SCALE_DOWN_RATE: u32 = 2;
const SCALE_TO_ZERO_AFTER: f64 = 90.0;

// The defaults of Kubernetes and KEDA.
const CPU_TARGET: f64 = 0.8;
const TOLERANCE: f64 = 0.1;
const STABILIZATION_WINDOW: f64 = 300.0;
const COOLDOWN_PERIOD: f64 = 300.0;
const SCALE_UP_PODS: u32 = 4;
/// Cores assumed for a replica whose calls never compete for the CPU.
const CORES_MAX: f64 = 64.0;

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

impl Kpa {
    fn record(&mut self, seen: &Observation<'_>) {
        let now = seen.now;
        let (at, before) = self.last;
        if now > at {
            self.concurrency
                .push_back((now, (seen.call_seconds - before) / (now - at)));
            self.last = (now, seen.call_seconds);
        }
        self.concurrency.retain(|(at, _)| *at > now - STABLE_WINDOW);
    }

    /// Returns the replicas for the mean concurrency of the last `window` seconds.
    fn replicas_for(&self, seen: &Observation<'_>, window: f64) -> u32 {
        let recent = self
            .concurrency
            .iter()
            .filter(|(at, _)| *at > seen.now - window)
            .map(|(_, calls)| calls);
        let mean = recent.clone().sum::<f64>() / recent.count().max(1) as f64;

        let target = TARGET * f64::from(seen.setup.limit.unwrap_or(LIMIT_UNKNOWN));
        (mean / target).ceil() as u32
    }

    /// Starts or prolongs a panic on a burst, and ends it one stable window after the last.
    fn update_panic(&mut self, now: f64, burst: u32, ready: u32) {
        self.panic = self
            .panic
            .filter(|panic| panic.since + STABLE_WINDOW >= now);
        if burst >= PANIC_THRESHOLD * ready {
            let replicas = self.panic.map_or(0, |panic| panic.replicas);
            self.panic = Some(Panic {
                since: now,
                replicas,
            });
        }
    }
}

fn limit_rate(replicas: u32, ready: u32) -> u32 {
    replicas.clamp(ready / MAX_SCALE_DOWN_RATE, ready * MAX_SCALE_UP_RATE)
}

impl Autoscaler for Kpa {
    fn interval(&self) -> f64 {
        2.0
    }

    fn decide(&mut self, seen: &Observation<'_>) -> Option<u32> {
        self.record(seen);
        if self.concurrency.is_empty() {
            return None;
        }

        let ready = seen.replicas_ready.max(1);
        let mut replicas = limit_rate(self.replicas_for(seen, STABLE_WINDOW), ready);
        let burst = self.replicas_for(seen, PANIC_WINDOW);

        // During a panic, the replicas never decrease.
        self.update_panic(seen.now, burst, ready);
        if let Some(panic) = &mut self.panic {
            replicas = replicas.max(panic.replicas).max(limit_rate(burst, ready));
            panic.replicas = replicas;
        }

        let floor = u32::from(seen.seconds_since_call < SCALE_TO_ZERO_AFTER);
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
        match (self.metric, seen.setup.limit) {
            (Metric::Calls, Some(limit)) => (seen.calls(), TARGET * f64::from(limit)),
            (Metric::Calls, None) => (seen.calls(), f64::from(LIMIT_UNKNOWN)),
            (Metric::Cpu, _) => (self.cpu_utilization(seen), CPU_TARGET),
        }
    }

    /// Returns the utilization between the two samples before this one, summed over all replicas.
    fn cpu_utilization(&mut self, seen: &Observation<'_>) -> f64 {
        self.cpu.push_back((seen.now, seen.cpu_seconds));
        if self.cpu.len() > 3 {
            self.cpu.pop_front();
        }

        let (from, before) = self.cpu[0];
        let (to, after) = self.cpu[1];
        if to > from {
            (after - before) / (to - from) / seen.setup.cores.min(CORES_MAX)
        } else {
            // Without a measurement, nothing changes.
            CPU_TARGET * f64::from(seen.replicas_requested)
        }
    }

    /// Records a recommendation, and returns the highest one of the stabilization window.
    fn stabilize(&mut self, now: f64, wanted: u32) -> u32 {
        self.recommended.push_back((now, wanted));
        self.recommended
            .retain(|(at, _)| *at >= now - STABILIZATION_WINDOW);
        let recommendations = self.recommended.iter().map(|(_, replicas)| *replicas);
        recommendations.max().unwrap_or(wanted)
    }
}

impl Autoscaler for Hpa {
    fn interval(&self) -> f64 {
        15.0
    }

    /// Returns the desired replicas, or `None` to leave them unchanged.
    fn decide(&mut self, observation: &Observation<'_>) -> Option<u32> {
        let (total_usage, target_per_replica) = self.usage(observation);
        let current = observation.replicas_requested;
        // A HorizontalPodAutoscaler does not scale up from zero.
        if current == 0 {
            return None;
        }

        let usage_ratio = total_usage / (target_per_replica * f64::from(current));
        let recommendation = if (1.0 - usage_ratio).abs() <= TOLERANCE {
            current
        } else {
            ((total_usage / target_per_replica).ceil() as u32).max(1)
        };
        let recent_peak = self.stabilize(observation.now, recommendation);

        let is_idle =
            observation.calls() == 0.0 && observation.seconds_since_call > COOLDOWN_PERIOD;
        let replicas = if is_idle {
            0
        } else if recommendation < current {
            // Scale down no further than the highest recommendation of the stabilization window.
            recent_peak.min(current)
        } else {
            // The default policy allows adding a fixed number of pods or doubling, whichever is
            // more, per 15 s. Steps up are that far apart, so each may use the whole allowance.
            let scale_up_limit = (current + SCALE_UP_PODS).max(2 * current);
            recommendation.min(scale_up_limit)
        };
        Some(replicas.max(observation.setup.replicas_min))
    }
}
