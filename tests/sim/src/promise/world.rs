//! The surroundings of the state machine: clients, functions, their owners, and three gateways.

use std::collections::BTreeMap;

use slimfaas_model::id::RequestId;
use slimfaas_model::spec::WhenFull;
use slimfaas_store::state::queue::admission::response_bytes_max;
use slimfaas_store::state::queue::call::{CallResponse, DropReason, ResponseContent};
use slimfaas_store::state::queue::command::{Assignment, Command, QueueQuota, Reply};
use slimfaas_store::state::queue::request::{AttemptEnd, PeerRun, ReportedOutcome};
use slimfaas_store::test_util::queue::{AppliedCommand, QueueMachine};

use super::oracle::{PromiseOracle, ResultProgress, is_dead};
use super::planted::QueueBug;
use super::population::{
    self, CallNumber, Collection, DAY_MS, FAULTS_MS, HOUR_MS, LONG_TIMEOUT_MS, PlannedCall,
    Producer, QueuedFunction, SHORT_TIMEOUT_MS,
};
use crate::invariants::{Verdict, Violation, violated};
use crate::rng::SharedRng;

const WAKE_MS: u64 = 1000;
const INACTIVITY_MS: u64 = 10_000;

/// Duration of an attempt that the function answers without working.
const ANSWER_MS: u64 = 5;

/// Time from the last first attempt in which a queue must come to rest. A call and its callback may
/// each be postponed for an hour. Results are kept for much longer, so that their expiry cannot hide
/// a stall.
const SETTLE_MS: u64 = 3 * HOUR_MS;

/// Time without an event after which a queue is at rest, unless a call waits for a timer.
const REST_MS: u64 = 30_000;

/// Far more steps than any phase needs. A queue that takes them is in a livelock.
const STEPS_MAX: u32 = 100_000;

enum QueueEvent {
    /// The client with this index sends a call.
    Send(usize),
    Read(CallNumber),
    EndAttempt(Box<Assignment>, AttemptEnd),
    ReportSuccess(RequestId),
    /// The function with this index wakes or sleeps, if its demand still calls for that.
    Scale(usize),
    Fault(QueueFault),
}

#[derive(Clone, Copy)]
enum QueueFault {
    FailureRate,
    Timeout,
    Retries,
    Capacity,
    Retention,
    Pause,
    Release,
    HalveQuota,
    Crash,
    Cancel,
    RepeatKey,
    Replay,
}

impl QueueFault {
    /// All faults, with the number of times that each happens in a seed that has it.
    const ALL: [(Self, u32); 12] = [
        (Self::FailureRate, 8),
        (Self::Timeout, 4),
        (Self::Retries, 3),
        (Self::Capacity, 4),
        (Self::Retention, 2),
        (Self::Pause, 3),
        (Self::Release, 2),
        (Self::HalveQuota, 1),
        (Self::Crash, 6),
        (Self::Cancel, 8),
        (Self::RepeatKey, 8),
        (Self::Replay, 2),
    ];
}

pub(super) struct QueueWorld {
    pub store: QueueMachine,
    pub oracle: PromiseOracle,
    rng: SharedRng,
    bug: Option<QueueBug>,
    now_ms: u64,
    last_first_attempt_ms: u64,
    /// Future events by their time and sequence number.
    agenda: BTreeMap<(u64, u64), QueueEvent>,
    events_scheduled: u64,
    calls_planned: u32,
    quota: QueueQuota,
    functions: Vec<QueuedFunction>,
    producers: Vec<Producer>,
    gateways: [PeerRun; 3],
}

/// The loop.
impl QueueWorld {
    pub(super) fn new(seed: u64, bug: Option<QueueBug>) -> Result<Self, Violation> {
        let rng = SharedRng::new(seed);
        let quota = population::quota(&rng);
        let functions = population::functions(&rng);
        let producers = population::producers(&rng, &quota, functions.len());
        let mut world = Self {
            store: QueueMachine::default(),
            oracle: PromiseOracle::default(),
            rng,
            bug,
            now_ms: DAY_MS,
            last_first_attempt_ms: 0,
            agenda: BTreeMap::new(),
            events_scheduled: 0,
            calls_planned: 0,
            quota,
            functions,
            producers,
            gateways: [1, 2, 3].map(|node| PeerRun {
                node,
                incarnation: 1,
            }),
        };

        world.propose(Command::Limits(quota))?;
        for gateway in world.gateways {
            world.propose(Command::PeerUp(gateway))?;
        }
        world.schedule_calls_and_faults();
        Ok(world)
    }

    fn schedule_calls_and_faults(&mut self) {
        let mut send_times_ms = Vec::new();
        for producer in 0..self.producers.len() {
            for time_ms in self.producers[producer].send_times_ms.clone() {
                self.schedule(time_ms, QueueEvent::Send(producer));
                send_times_ms.push(time_ms);
            }
        }

        // Most faults follow a call closely, since they would find an idle queue otherwise.
        for (fault, times) in self.rng.subset(&QueueFault::ALL, 0.35) {
            for _ in 0..times {
                let sent_ms = send_times_ms[self.rng.index(send_times_ms.len())];
                let latest_ms = self
                    .rng
                    .weighted(&[(2, sent_ms + 2 * WAKE_MS), (1, FAULTS_MS)]);
                self.schedule(
                    self.rng.within(sent_ms..=latest_ms),
                    QueueEvent::Fault(fault),
                );
            }
        }
    }

    fn schedule(&mut self, after_ms: u64, event: QueueEvent) {
        self.events_scheduled += 1;
        self.agenda
            .insert((self.now_ms + after_ms, self.events_scheduled), event);
    }

    pub(super) fn run_for(&mut self, duration_ms: u64) -> Verdict {
        let end_ms = self.now_ms + duration_ms;
        for _ in 0..STEPS_MAX {
            self.schedule_scaling();

            let timer_ms = self.store.next_due_ms().unwrap_or(u64::MAX);
            let first_event = self.agenda.keys().next();
            let event_ms = first_event.map_or(u64::MAX, |(time_ms, _)| *time_ms);
            let next_ms = timer_ms.min(event_ms);
            self.now_ms = next_ms.clamp(self.now_ms, end_ms);
            if next_ms > end_ms {
                return Ok(());
            }

            if timer_ms <= event_ms {
                self.propose(Command::Due)?;
            } else if let Some((_, event)) = self.agenda.pop_first() {
                self.handle(event)?;
            }
        }
        violated(
            "drains",
            format!("the queue is still busy after {STEPS_MAX} steps"),
        )
    }

    /// Runs until the queue is at rest, or should be.
    ///
    /// A client that reads in order waits an hour for each bad call. Its unread results hold back its
    /// next calls meanwhile, so a first attempt may rightly come hours late.
    pub(super) fn settle(&mut self) -> Verdict {
        let began_ms = self.now_ms;
        while self.now_ms < began_ms.max(self.last_first_attempt_ms) + SETTLE_MS {
            let was_idle = self.is_idle();
            let events_before = self.events_scheduled;
            self.run_for(REST_MS)?;
            if was_idle && self.events_scheduled == events_before {
                break;
            }
        }
        Ok(())
    }

    fn is_idle(&self) -> bool {
        let mut queues = self.store.queues();
        self.agenda.is_empty()
            && queues.all(|queue| queue.pending() == queue.ready && queue.retained.delayed == 0)
    }

    fn handle(&mut self, event: QueueEvent) -> Verdict {
        match event {
            QueueEvent::Send(producer) => self.send(producer),
            QueueEvent::Read(number) => self.read(number),
            QueueEvent::EndAttempt(assignment, end) => self.end_attempt(&assignment, end),
            QueueEvent::ReportSuccess(id) => self.report_success(id),
            QueueEvent::Scale(function) => self.scale(function),
            QueueEvent::Fault(fault) => self.inject(fault),
        }
    }

    fn propose(&mut self, command: Command) -> Verdict {
        let applied = self.apply(command);
        self.execute(applied)
    }

    fn apply(&mut self, mut command: Command) -> AppliedCommand {
        if let Some(bug) = self.bug {
            bug.corrupt(&mut command);
        }
        let applied = self.store.apply(self.now_ms, &command);
        tracing::debug!(self.now_ms, ?command, ?applied.reply, ?applied.assignments);
        applied
    }

    fn execute(&mut self, applied: AppliedCommand) -> Verdict {
        for id in applied.results {
            self.oracle.got_result(id, &self.store, &self.quota)?;
            self.schedule_read(CallNumber::of(id));
        }
        for assignment in applied.assignments {
            self.start_attempt(assignment)?;
        }
        Ok(())
    }
}

/// Clients.
impl QueueWorld {
    fn plan_call(&mut self, producer: usize) -> PlannedCall {
        self.calls_planned += 1;
        let number = CallNumber(self.calls_planned);
        self.producers[producer].plan(
            &self.rng,
            number,
            producer,
            &self.quota,
            self.functions.len(),
        )
    }

    fn send(&mut self, producer: usize) -> Verdict {
        let is_event = self.producers[producer].collection == Collection::Publisher;
        let mut plans = Vec::new();
        if is_event {
            for function in 0..self.functions.len().min(3) {
                plans.push(PlannedCall {
                    function,
                    ..self.plan_call(producer)
                });
            }
        } else {
            plans.push(self.plan_call(producer));
        }

        let requests: Vec<_> = plans
            .iter()
            .map(|plan| self.producers[producer].request(&self.rng, *plan, &self.functions))
            .collect();
        let applied = if is_event {
            self.oracle.count("events");
            self.apply(Command::Publish(requests.clone()))
        } else {
            self.apply(requests[0].clone().into())
        };

        if matches!(applied.reply, Reply::Done | Reply::Changed { .. }) {
            for (plan, request) in plans.into_iter().zip(requests) {
                self.oracle.accepted(plan, request);
            }
        } else {
            self.oracle.count("rejections");
        }
        self.execute(applied)
    }

    /// Lets a client go on reading, after the result of this call has appeared or was read.
    fn schedule_read(&mut self, number: CallNumber) {
        let call = &self.oracle.calls[&number];
        let producer = call.plan.producer;
        let mut outstanding = self.oracle.calls.values().filter(|call| {
            call.plan.producer == producer
                && matches!(
                    call.result,
                    ResultProgress::Awaited | ResultProgress::Unread
                )
        });

        let (next, within_ms) = match self.producers[producer].collection {
            Collection::Within(within_ms) => (Some(call), within_ms),
            Collection::OldestFirst => (outstanding.next(), 100),
            Collection::NewestFirst => (outstanding.next_back(), 100),
            _ => return,
        };
        if let Some(next) = next
            && next.result == ResultProgress::Unread
        {
            let event = QueueEvent::Read(next.plan.number);
            self.schedule(self.rng.within(1..=within_ms), event);
        }
    }

    fn read(&mut self, number: CallNumber) -> Verdict {
        if self.oracle.calls[&number].result != ResultProgress::Unread {
            return Ok(());
        }
        self.oracle.read(number.id(), &self.store)?;
        self.schedule_read(number);
        self.propose(Command::ResultRead(number.id()))
    }

    /// Makes the clients that poll read each present and future result. The others get theirs by a
    /// replay of the callbacks that have failed.
    pub(super) fn read_all_results(&mut self) -> Verdict {
        for producer in &mut self.producers {
            if matches!(
                producer.collection,
                Collection::OldestFirst | Collection::NewestFirst | Collection::Absent
            ) {
                producer.collection = Collection::Within(10_000);
            }
        }

        let numbers: Vec<_> = self.oracle.calls.keys().copied().collect();
        for number in numbers {
            self.schedule_read(number);
        }
        self.replay(CallNumber::is_callback)
    }

    fn any_call(&self) -> Option<CallNumber> {
        let numbers: Vec<_> = self.oracle.calls.keys().copied().collect();
        self.rng.one_of(&numbers).copied()
    }

    fn cancel(&mut self) -> Verdict {
        let Some(number) = self.any_call() else {
            return Ok(());
        };

        let applied = self.apply(Command::Cancel(number.id()));
        if applied.reply == Reply::Done {
            self.oracle.cancelled(number.id());
        }
        self.execute(applied)
    }

    fn repeat_key(&mut self) -> Verdict {
        let Some(number) = self
            .any_call()
            .filter(|number| self.oracle.has_key(*number))
        else {
            return Ok(());
        };

        let mut request = self.oracle.calls[&number].request.clone();
        request.enqueue.id = CallNumber(u32::MAX).id();
        let applied = self.apply(request.into());
        self.oracle.repeated(number.id(), applied.reply)?;
        self.execute(applied)
    }
}

/// Functions, and the gateways that call them.
impl QueueWorld {
    fn has_demand(&self, function: usize) -> bool {
        let queue = self.store.queue(&self.functions[function].id);
        queue.is_some_and(|queue| !queue.paused && queue.active() > 0)
    }

    fn schedule_scaling(&mut self) {
        for index in 0..self.functions.len() {
            let function = &self.functions[index];
            if function.is_scaling || function.is_awake == self.has_demand(index) {
                continue;
            }

            let after_ms = if function.is_awake {
                INACTIVITY_MS
            } else {
                WAKE_MS
            };
            self.functions[index].is_scaling = true;
            self.schedule(after_ms, QueueEvent::Scale(index));
        }
    }

    fn scale(&mut self, index: usize) -> Verdict {
        let has_demand = self.has_demand(index);
        let function = &mut self.functions[index];
        function.is_scaling = false;
        if function.is_awake == has_demand {
            return Ok(());
        }

        function.is_awake = has_demand;
        if has_demand {
            self.oracle.woken(index)?;
        }
        self.configure(index)
    }

    /// Tells the store of a function's replicas and settings, as the leader does.
    fn configure(&mut self, index: usize) -> Verdict {
        let function = &self.functions[index];
        self.propose(Command::Configure {
            function: function.id.clone(),
            slots: if function.is_awake { function.slots } else { 0 },
            policy: function.policy.clone(),
        })
    }

    fn start_attempt(&mut self, assignment: Assignment) -> Verdict {
        let call = &self.oracle.calls[&CallNumber::of(assignment.id)];
        let plan = call.plan;
        if !call.has_started {
            self.last_first_attempt_ms = self.now_ms;
        }
        self.oracle.assigned(&assignment)?;

        // The receiver of a callback may be another server.
        let receiver = self
            .functions
            .iter()
            .position(|function| function.id == assignment.function);
        let function = &self.functions[receiver.unwrap_or(plan.function)];
        if let Some(index) = receiver {
            self.oracle
                .delivered(&assignment, index, function.policy.timeout_ms)?;
        }

        let (after_ms, end) = if self.rng.chance(function.failure_rate) {
            (ANSWER_MS, self.any_failure())
        } else if CallNumber::is_callback(assignment.id) {
            (ANSWER_MS, AttemptEnd::Status(200))
        } else if let Some(status) = plan.bad_status {
            (ANSWER_MS, AttemptEnd::Status(status))
        } else if function.reports {
            (ANSWER_MS, AttemptEnd::AcceptedBy(assignment.to.node))
        } else if plan.work_ms > assignment.timeout_ms {
            (assignment.timeout_ms, AttemptEnd::TimedOut)
        } else {
            (plan.work_ms, AttemptEnd::Status(200))
        };
        self.schedule(after_ms, QueueEvent::EndAttempt(Box::new(assignment), end));
        Ok(())
    }

    fn any_failure(&self) -> AttemptEnd {
        let retry_after = AttemptEnd::RetryAfter {
            status: 503,
            delay_ms: 20_000,
        };
        self.rng.weighted(&[
            (5, AttemptEnd::Status(503)),
            (2, retry_after),
            (1, AttemptEnd::Status(429)),
            (1, AttemptEnd::Status(404)),
            (1, AttemptEnd::Failed("connection reset".to_owned())),
            (1, AttemptEnd::Returned),
            (1, AttemptEnd::BodyUnavailable),
        ])
    }

    fn end_attempt(&mut self, assignment: &Assignment, end: AttemptEnd) -> Verdict {
        if !self.gateways.contains(&assignment.to) {
            self.oracle.count("lost attempts");
            return Ok(());
        }

        let Assignment { id, attempt, .. } = *assignment;
        let plan = self.oracle.calls[&CallNumber::of(id)].plan;
        match end.status() {
            Some(200) => self.oracle.succeeded(id),
            Some(202) => self.schedule(plan.work_ms, QueueEvent::ReportSuccess(id)),
            _ => {}
        }

        match end.status() {
            Some(status) if assignment.receivers > 0 => {
                let response = CallResponse {
                    status,
                    headers: vec![("content-type".to_owned(), "image/png".into())],
                    body: self.response_body(assignment, plan),
                };
                self.propose(Command::Finish {
                    id,
                    attempt,
                    end,
                    response,
                })
            }
            _ => self.propose(Command::Complete { id, attempt, end }),
        }
    }

    fn response_body(&self, assignment: &Assignment, plan: PlannedCall) -> ResponseContent {
        const INLINE: &[u8] = &[0; 1024];

        if plan.response_bytes > response_bytes_max(&self.quota) {
            return ResponseContent::Dropped(DropReason::TooLarge);
        }
        if let Some(body) = INLINE.get(..plan.response_bytes as usize) {
            return ResponseContent::Inline(body.into());
        }

        let ids =
            (0..assignment.receivers).map(|copy| plan.number.file_id(assignment.attempt, copy));
        ResponseContent::Files {
            ids: ids.collect(),
            file: population::body_file(plan.response_bytes),
        }
    }

    fn report_success(&mut self, id: RequestId) -> Verdict {
        self.oracle.succeeded(id);
        self.oracle.count("completion reports");
        self.propose(Command::CompletionReport {
            id,
            report: ReportedOutcome::Success,
        })
    }
}

/// Faults, and the owners of the functions.
impl QueueWorld {
    fn inject(&mut self, fault: QueueFault) -> Verdict {
        let rng = &self.rng;
        let index = rng.index(self.functions.len());
        let function = &mut self.functions[index];

        match fault {
            QueueFault::FailureRate => {
                function.failure_rate = rng.weighted(&[(1, 0.0), (1, 0.1), (1, 0.6), (2, 1.0)]);
                Ok(())
            }
            QueueFault::Timeout => {
                function.policy.timeout_ms =
                    rng.weighted(&[(2, SHORT_TIMEOUT_MS), (1, LONG_TIMEOUT_MS)]);
                self.configure(index)
            }
            QueueFault::Retries => {
                function.policy.retry_delays_ms =
                    vec![rng.weighted(&[(1, 0), (3, 5000)]); rng.index(5)];
                function.policy.postponement_ms =
                    rng.weighted(&[(1, 0), (1, 60_000), (2, HOUR_MS)]);
                self.configure(index)
            }
            QueueFault::Capacity => {
                function.slots = rng.weighted(&[(1, 1), (1, 4), (1, 40)]);
                function.policy.interval_us = rng.weighted(&[(2, 0), (1, 500_000)]);
                self.configure(index)
            }
            QueueFault::Retention => {
                function.policy.result_ttl_ms = rng.weighted(&[(1, 0), (1, 5000), (3, DAY_MS)]);
                function.policy.when_full =
                    rng.weighted(&[(1, WhenFull::Reject), (1, WhenFull::DropOldest)]);
                self.oracle.may_discard |= function.policy.result_ttl_ms < DAY_MS
                    || function.policy.when_full == WhenFull::DropOldest;
                self.configure(index)
            }
            QueueFault::Pause => self.pause(index, self.rng.chance(0.6)),
            QueueFault::Release => {
                // Each gateway calls a pod of its own. The reports of the replaced one still arrive,
                // as if it had handed its work on.
                let function = function.id.clone();
                self.propose(Command::PodEnded {
                    function: function.clone(),
                    pod: self.gateways[0].node,
                    reason: "deleted".to_owned(),
                    successor: None,
                })?;
                self.propose(Command::Released(function))
            }
            QueueFault::HalveQuota => {
                self.quota.function_bytes /= 2;
                self.quota.total_bytes /= 2;
                self.propose(Command::Limits(self.quota))
            }
            QueueFault::Crash => self.crash(),
            QueueFault::Cancel => self.cancel(),
            QueueFault::RepeatKey => self.repeat_key(),
            QueueFault::Replay => self.replay(|_| true),
        }
    }

    fn pause(&mut self, index: usize, paused: bool) -> Verdict {
        let function = self.functions[index].id.clone();
        self.propose(Command::Pause { function, paused })
    }

    fn crash(&mut self) -> Verdict {
        let index = self.rng.index(self.gateways.len());
        self.gateways[index].incarnation += 1;
        self.store.restart();
        self.propose(Command::PeerUp(self.gateways[index]))
    }

    fn replay(&mut self, is_selected: fn(RequestId) -> bool) -> Verdict {
        for (id, queued) in self.store.requests() {
            if is_dead(&queued) && is_selected(id) {
                self.oracle.replayed(id);
                self.propose(Command::Replay(id))?;
            }
        }
        Ok(())
    }

    /// Ends outages and pauses, and raises short timeouts. Bad calls go on failing.
    pub(super) fn repair_functions(&mut self) -> Verdict {
        for index in 0..self.functions.len() {
            let function = &mut self.functions[index];
            function.failure_rate = 0.0;

            // A needless command could start a call that the queue has forgotten.
            if function.policy.timeout_ms != LONG_TIMEOUT_MS {
                function.policy.timeout_ms = LONG_TIMEOUT_MS;
                self.configure(index)?;
            }
            let queue = self.store.queue(&self.functions[index].id);
            if queue.is_some_and(|queue| queue.paused) {
                self.pause(index, false)?;
            }
        }
        Ok(())
    }

    /// Lets the functions accept the bad calls too, and replays all dead letters.
    pub(super) fn fix_and_replay_all(&mut self) -> Verdict {
        for call in self.oracle.calls.values_mut() {
            call.plan.bad_status = None;
        }
        self.replay(|_| true)
    }
}
