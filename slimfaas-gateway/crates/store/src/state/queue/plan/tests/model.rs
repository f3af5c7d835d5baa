//! A model of the queue without indexes: a list of requests that is always searched from the front.
//! It has one client, and no retry budget.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::{
    AttemptEnd, Command, FunctionId, LogPosition, PeerRun, PhaseCounts, Policy, Reply,
    ReportedOutcome, RequestId, StateEffect, any_report, function, id,
};
use slimfaas_model::net::client::ClientId;

use crate::state::queue::command::{Assignment, Enqueue, Limit, QueueQuota};
use crate::state::queue::plan::{DUE_MAX, attempt::LEASE_GRACE_MS};
use crate::state::queue::retry::{BODY_DELAY_MS, LOSSES_FREE, with_jitter};

const FUNCTIONS: [&str; 3] = ["a", "b", "c"];

/// A command, or the part of one that does not depend on the state.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Fixed(Box<Command>),
    Complete {
        pick: usize,
        wrong_attempt: bool,
        end: AttemptEnd,
    },
    Due {
        after: u64,
    },
    Draining {
        node: u64,
    },
    Down {
        node: u64,
    },
    Clock {
        after: u64,
    },
}

fn any_function() -> impl Strategy<Value = FunctionId> {
    prop::sample::select(&FUNCTIONS[..]).prop_map(function)
}

fn any_id() -> impl Strategy<Value = RequestId> {
    (0..30_u8).prop_map(id)
}

/// A function with a number of slots or requests.
fn function_and_count() -> impl Strategy<Value = (FunctionId, u32)> {
    (any_function(), 0..4_u32)
}

prop_compose! {
    fn any_request()(
        number in 0..30_u8,
        function in any_function(),
    ) -> Enqueue {
        Enqueue {
            id: id(number),
            function,
            request: vec![number; 10].into(),
            position: LogPosition::default(),
            body_file: None,
            client: ClientId::Gateway,
        }
    }
}

prop_compose! {
    fn any_settings()(
        (function, slots) in function_and_count(),
        timeout_ms in 500..1500_u64,
        retry_delays_ms in prop::collection::vec(0..300_u64, 0..3),
    ) -> Command {
        let policy = Policy { timeout_ms, retry_delays_ms, ..super::policy() };
        Command::Configure { function, slots, policy }
    }
}

prop_compose! {
    fn any_limits()(
        requests in 1..20_u64,
        dead_age_ms in 0..3000_u64,
    ) -> QueueQuota {
        QueueQuota {
            function_requests: requests,
            total_requests: 2 * requests,
            dead_age_ms,
            ..QueueQuota::default()
        }
    }
}

fn any_end() -> impl Strategy<Value = AttemptEnd> {
    prop_oneof![
        Just(AttemptEnd::Status(200)),
        Just(AttemptEnd::Status(202)),
        Just(AttemptEnd::Status(500)),
        Just(AttemptEnd::Status(404)),
        (0..600_u64).prop_map(|delay_ms| AttemptEnd::RetryAfter {
            status: 500,
            delay_ms
        }),
        Just(AttemptEnd::Redirected {
            status: 302,
            error: "/login".to_owned()
        }),
        Just(AttemptEnd::TimedOut),
        Just(AttemptEnd::Failed("refused".to_owned())),
        Just(AttemptEnd::Returned),
        Just(AttemptEnd::BodyUnavailable),
        Just(AttemptEnd::PeerLost),
    ]
}

fn fixed_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        8 => any_request().prop_map(Command::Enqueue),
        2 => (any_id(), any_report())
            .prop_map(|(id, report)| Command::CompletionReport { id, report }),
        3 => (1..4_u64, 1..3_u64)
            .prop_map(|(node, incarnation)| Command::PeerUp(PeerRun { node, incarnation })),
        3 => any_settings(),
        1 => (any_function(), any::<bool>())
            .prop_map(|(function, paused)| Command::Pause { function, paused }),
        1 => any_id().prop_map(Command::Replay),
        1 => any_id().prop_map(Command::Delete),
        1 => function_and_count().prop_map(|(function, max)| Command::ReplayAll { function, max }),
        1 => function_and_count().prop_map(|(function, max)| Command::DeleteDead { function, max }),
        1 => function_and_count().prop_map(|(function, max)| Command::Purge { function, max }),
        1 => function_and_count().prop_map(|(function, max)| Command::Expire { function, max }),
        1 => any_limits().prop_map(Command::Limits),
    ]
}

pub(super) fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        24 => fixed_command().prop_map(|command| Step::Fixed(Box::new(command))),
        10 => (any::<usize>(), prop::bool::weighted(0.1), any_end())
            .prop_map(|(pick, wrong_attempt, end)| Step::Complete { pick, wrong_attempt, end }),
        4 => (0..2000_u64).prop_map(|after| Step::Due { after }),
        1 => (0..400_000_u64).prop_map(|after| Step::Due { after }),
        1 => (1..4_u64).prop_map(|node| Step::Draining { node }),
        1 => (1..4_u64).prop_map(|node| Step::Down { node }),
        1 => (0..40_000_u64).prop_map(|after| Step::Clock { after }),
    ]
}

#[derive(Clone, Debug, PartialEq)]
enum Phase {
    Ready,
    Running(PeerRun),
    Accepted(PeerRun),
    Waiting,
    /// A dead letter with its sequence number.
    Dead(u64),
}

#[derive(Clone, Debug)]
struct Item {
    id: RequestId,
    function: FunctionId,
    /// Its place in the line, which a failure takes away.
    place: Option<u64>,
    phase: Phase,
    order: u64,
    due: Option<u64>,
    attempts: u32,
    tries: u32,
    losses: u32,
    enqueued_ms: u64,
}

impl Item {
    fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running(_))
    }

    fn holder(&self) -> Option<PeerRun> {
        match self.phase {
            Phase::Running(by) | Phase::Accepted(by) => Some(by),
            _ => None,
        }
    }

    fn runs_on(&self, node: u64) -> bool {
        matches!(self.phase, Phase::Running(by) if by.node == node)
    }

    fn retry_after(&mut self, now_ms: u64, delay_ms: u64) {
        if delay_ms == 0 {
            self.make_ready();
        } else {
            self.phase = Phase::Waiting;
            self.due = Some(now_ms + with_jitter(delay_ms, self.id, self.attempts));
        }
    }

    fn make_ready(&mut self) {
        self.phase = Phase::Ready;
        self.due = None;
    }
}

#[derive(Clone)]
struct ModelFunction {
    id: FunctionId,
    slots: u32,
    paused: bool,
    policy: Policy,
}

struct ModelPeer {
    incarnation: u64,
    is_draining: bool,
}

#[derive(Default)]
pub(super) struct Model {
    now_ms: u64,
    order: u64,
    items: Vec<Item>,
    /// Functions in order of creation.
    functions: Vec<ModelFunction>,
    peers: BTreeMap<u64, ModelPeer>,
    last_assigned: u64,
    limits: QueueQuota,
    effects: Vec<StateEffect>,
}

impl Model {
    /// The command that a step means here and now.
    pub(super) fn concrete(&self, step: Step) -> (u64, Command) {
        let command = match step {
            Step::Fixed(command) => match *command {
                // A process that was removed never registers again under the same number.
                Command::PeerUp(run)
                    if self.process_of(run.node) != run
                        && self.items.iter().any(|item| item.holder() == Some(run)) =>
                {
                    Command::Due
                }
                command => command,
            },
            Step::Complete {
                pick,
                wrong_attempt,
                end,
            } => {
                let (id, attempt) = self.running_attempt(pick);
                let attempt = if wrong_attempt { attempt - 1 } else { attempt };
                Command::Complete { id, attempt, end }
            }
            Step::Due { after } => return (self.now_ms + after, Command::Due),
            Step::Draining { node } => Command::PeerDraining(self.process_of(node)),
            Step::Down { node } => Command::PeerDown(self.process_of(node)),
            Step::Clock { after } => Command::Clock {
                now_ms: self.now_ms + after,
                since_ms: 0,
            },
        };
        (self.now_ms, command)
    }

    /// Picks a running attempt, or invents one if there is none.
    fn running_attempt(&self, pick: usize) -> (RequestId, u32) {
        let running: Vec<_> = self.items.iter().filter(|item| item.is_running()).collect();
        if running.is_empty() {
            return (id(0), 1);
        }
        let item = running[pick % running.len()];
        (item.id, item.attempts)
    }

    /// Returns a node's registered process, or one that never registers.
    fn process_of(&self, node: u64) -> PeerRun {
        let incarnation = self.peers.get(&node).map_or(9, |peer| peer.incarnation);
        PeerRun { node, incarnation }
    }

    pub(super) fn apply(&mut self, now_ms: u64, command: &Command) -> (Reply, Vec<StateEffect>) {
        self.now_ms = self.now_ms.max(now_ms);
        let reply = self.reply(command);

        self.functions.retain(|function| {
            let has_items = self.items.iter().any(|item| item.function == function.id);
            has_items || function.slots > 0 || function.paused
        });
        (reply, std::mem::take(&mut self.effects))
    }

    pub(super) fn counts(&self) -> Vec<(FunctionId, PhaseCounts)> {
        self.functions
            .iter()
            .map(|function| (function.id.clone(), self.counts_of(&function.id)))
            .collect()
    }

    fn counts_of(&self, function: &FunctionId) -> PhaseCounts {
        let mut counts = PhaseCounts::default();
        for item in self.items.iter().filter(|item| item.function == *function) {
            match item.phase {
                Phase::Ready => counts.ready += 1,
                Phase::Running(_) => counts.running += 1,
                Phase::Accepted(_) => counts.accepted += 1,
                Phase::Waiting => counts.waiting += 1,
                Phase::Dead(_) => counts.dead += 1,
            }
        }
        counts
    }

    fn reply(&mut self, command: &Command) -> Reply {
        match command {
            Command::Enqueue(enqueue) => self.enqueue(enqueue),
            Command::Complete { id, attempt, end } => self.complete(*id, *attempt, end),
            Command::CompletionReport { id, report } => self.report(*id, *report),
            Command::Due => self.due(),
            Command::Clock { now_ms, .. } => self.skip_time(*now_ms),

            Command::PeerUp(run) => self.peer_up(*run),
            Command::PeerDraining(run) => self.peer_draining(*run),
            Command::PeerDown(run) => self.peer_down(*run),

            Command::Configure {
                function,
                slots,
                policy,
            } => self.set(function, |queue| {
                queue.slots = *slots;
                queue.policy = policy.clone();
            }),
            Command::Pause { function, paused } => {
                self.set(function, |queue| queue.paused = *paused)
            }
            Command::Limits(limits) => {
                self.limits = *limits;
                Reply::Done
            }

            Command::Replay(id) => self.replay(*id),
            Command::Delete(id) => self.delete(*id),
            Command::ReplayAll { function, max } => {
                self.each(function, *max, Self::oldest_dead, Self::requeue)
            }
            Command::DeleteDead { function, max } => {
                self.each(function, *max, Self::oldest_dead, Self::remove)
            }
            Command::Purge { function, max } => {
                self.each(function, *max, Self::oldest_ready, Self::remove)
            }
            Command::Expire { function, max } => {
                self.each(function, *max, Self::oldest_ready, Self::dead_letter)
            }

            Command::Job(_) | Command::Document(_) | Command::Version(_) => Reply::Stale,
            Command::Submit { .. }
            | Command::Finish { .. }
            | Command::Publish(_)
            | Command::Cancel(_)
            | Command::KeyedJob { .. }
            | Command::ClockStep { .. }
            | Command::ClockAhead(_)
            | Command::DeleteMany(_)
            | Command::Forget { .. }
            | Command::ResultRead(_)
            | Command::PodEnded { .. }
            | Command::Released(_)
            | Command::Tick { .. } => unreachable!("the model has no durable calls"),
        }
    }

    fn complete(&mut self, id: RequestId, attempt: u32, end: &AttemptEnd) -> Reply {
        let Some(at) = self.find(id) else {
            return Reply::Stale;
        };
        let is_current = self.items[at].is_running() && self.items[at].attempts == attempt;
        if !is_current || *end == AttemptEnd::PeerLost {
            return Reply::Stale;
        }

        self.end(at, end);
        Reply::Done
    }

    fn skip_time(&mut self, now_ms: u64) -> Reply {
        let passed = now_ms - self.now_ms;
        if passed == 0 {
            return Reply::Stale;
        }

        for item in self.items.iter_mut().filter(|item| item.is_running()) {
            item.due = item.due.map(|due| due + passed);
        }
        self.now_ms = now_ms;
        Reply::Done
    }

    fn peer_up(&mut self, run: PeerRun) -> Reply {
        if self.process_of(run.node) != run {
            self.lose(run.node);
        }

        let peer = ModelPeer {
            incarnation: run.incarnation,
            is_draining: false,
        };
        self.peers.insert(run.node, peer);
        self.dispatch_all();
        Reply::Done
    }

    fn peer_draining(&mut self, run: PeerRun) -> Reply {
        let Some(peer) = self.peers.get_mut(&run.node) else {
            return Reply::Stale;
        };
        peer.is_draining = true;
        Reply::Done
    }

    fn peer_down(&mut self, run: PeerRun) -> Reply {
        if !self.peers.contains_key(&run.node) {
            return Reply::Stale;
        }
        self.effects.push(StateEffect::PeerGone(run));
        self.lose(run.node);
        Reply::Done
    }

    fn replay(&mut self, id: RequestId) -> Reply {
        match self.find(id) {
            Some(at) if matches!(self.items[at].phase, Phase::Dead(_)) => {
                self.requeue(at);
                Reply::Done
            }
            _ => Reply::Stale,
        }
    }

    fn delete(&mut self, id: RequestId) -> Reply {
        let Some(at) = self.find(id) else {
            return Reply::Stale;
        };
        self.revoke(at);
        let function = self.items.remove(at).function;
        self.dispatch(&function);
        Reply::Done
    }

    fn policy_of(&mut self, at: usize) -> Policy {
        let function = self.items[at].function.clone();
        self.find_or_create(&function).policy.clone()
    }

    fn find(&self, id: RequestId) -> Option<usize> {
        self.items.iter().position(|item| item.id == id)
    }

    fn set(&mut self, function: &FunctionId, set: impl FnOnce(&mut ModelFunction)) -> Reply {
        set(self.find_or_create(function));
        self.dispatch(function);
        Reply::Done
    }

    fn find_or_create(&mut self, id: &FunctionId) -> &mut ModelFunction {
        if let Some(at) = self.functions.iter().position(|queue| queue.id == *id) {
            return &mut self.functions[at];
        }
        self.functions.push(ModelFunction {
            id: id.clone(),
            slots: 0,
            paused: false,
            policy: Policy::default(),
        });
        self.functions.last_mut().unwrap()
    }

    fn enqueue(&mut self, enqueue: &Enqueue) -> Reply {
        if self.find(enqueue.id).is_some() {
            return Reply::Done;
        }

        if let Some(limit) = self.limit_reached(&enqueue.function) {
            return Reply::Refused(limit);
        }

        self.find_or_create(&enqueue.function);
        self.order += 1;
        self.items.push(Item {
            id: enqueue.id,
            function: enqueue.function.clone(),
            place: None,
            phase: Phase::Ready,
            order: self.order,
            due: None,
            attempts: 0,
            tries: 0,
            losses: 0,
            enqueued_ms: self.now_ms,
        });
        self.dispatch(&enqueue.function);
        Reply::Done
    }

    fn limit_reached(&self, function: &FunctionId) -> Option<Limit> {
        let in_store = self.items.len() as u64;
        let of_function = self.items.iter().filter(|item| item.function == *function);
        let in_queue = of_function.count() as u64;
        let free_in_queue = self.limits.function_requests.saturating_sub(in_queue);
        let free_in_store = self.limits.total_requests.saturating_sub(in_store);
        let free_in_namespace = free_in_store.saturating_sub(self.limits.total_requests / 4);

        if free_in_queue == 0 {
            Some(Limit::FunctionRequests)
        } else if free_in_store == 0 {
            Some(Limit::TotalRequests)
        } else if free_in_namespace == 0 {
            Some(Limit::NamespaceShare)
        } else if in_queue >= 8 * free_in_queue.min(free_in_namespace) {
            Some(Limit::ClientShare)
        } else if in_store >= 8 * free_in_namespace {
            Some(Limit::ClientStoreShare)
        } else {
            None
        }
    }

    fn dispatch_all(&mut self) {
        for function in self.functions.clone() {
            self.dispatch(&function.id);
        }
    }

    fn dispatch(&mut self, function: &FunctionId) {
        self.order += 1;
        for item in &mut self.items {
            if item.phase == Phase::Ready {
                item.place.get_or_insert(self.order);
            }
        }

        while self.has_free_slot(function)
            && let Some(to) = self.least_loaded_peer()
            && let Some(at) = self.oldest_ready(function)
        {
            self.start(at, to);
        }
    }

    fn has_free_slot(&self, id: &FunctionId) -> bool {
        let Some(function) = self.functions.iter().find(|function| function.id == *id) else {
            return false;
        };
        let counts = self.counts_of(id);
        !function.paused && counts.running + counts.accepted < u64::from(function.slots)
    }

    fn least_loaded_peer(&self) -> Option<PeerRun> {
        let candidates = self.peers.iter().filter(|(_, peer)| !peer.is_draining);
        let node = candidates.map(|(node, _)| *node).min_by_key(|&node| {
            let process = Some(self.process_of(node));
            let load = self
                .items
                .iter()
                .filter(|item| item.holder() == process)
                .count();
            (load, node <= self.last_assigned, node)
        })?;
        Some(self.process_of(node))
    }

    fn start(&mut self, at: usize, to: PeerRun) {
        let policy = self.policy_of(at);
        self.last_assigned = to.node;
        let item = &mut self.items[at];
        item.attempts += 1;
        item.tries += 1;
        item.phase = Phase::Running(to);
        item.due = Some(self.now_ms + policy.timeout_ms + LEASE_GRACE_MS);

        self.effects.push(StateEffect::Assigned(Assignment {
            to,
            id: item.id,
            attempt: item.attempts,
            try_number: item.tries,
            is_last_try: item.tries as usize > policy.retry_delays_ms.len(),
            function: item.function.clone(),
            client: ClientId::Gateway,
            timeout_ms: policy.timeout_ms,
            enqueued_ms: item.enqueued_ms,
            receivers: 0,
        }));
    }

    fn report(&mut self, id: RequestId, report: ReportedOutcome) -> Reply {
        let Some(at) = self.find(id) else {
            return Reply::Stale;
        };

        let succeeded = match report {
            ReportedOutcome::FailureOf(attempt) if attempt != self.items[at].attempts => {
                return Reply::Stale;
            }
            ReportedOutcome::Failure | ReportedOutcome::FailureOf(_) => false,
            ReportedOutcome::AnonymousSuccess | ReportedOutcome::Success => true,
        };
        let end = if succeeded {
            AttemptEnd::ReportedSuccess
        } else {
            AttemptEnd::ReportedFailure
        };
        match self.items[at].phase {
            Phase::Running(_) | Phase::Accepted(_) => {
                self.revoke(at);
                self.end(at, &end);
            }
            _ if succeeded => self.remove(at),
            _ => return Reply::Stale,
        }
        Reply::Done
    }

    fn revoke(&mut self, at: usize) {
        let item = &self.items[at];
        if let Some(from) = item.holder() {
            self.effects.push(StateEffect::Revoked {
                id: item.id,
                attempt: item.attempts,
                from,
            });
        }
    }

    /// Returns the index of the item with the smallest key, among those that have one.
    fn first_by<K: Ord>(&self, key: impl Fn(&Item) -> Option<K>) -> Option<usize> {
        let items = self.items.iter().enumerate();
        let (_, at) = items
            .filter_map(|(at, item)| Some((key(item)?, at)))
            .min()?;
        Some(at)
    }

    fn first_due(&self) -> Option<usize> {
        self.first_by(|item| match item.due {
            Some(due) if due <= self.now_ms => Some((due, item.order)),
            _ => None,
        })
    }

    fn oldest_ready(&self, function: &FunctionId) -> Option<usize> {
        self.first_by(|item| match item.phase {
            Phase::Ready if item.function == *function => item.place,
            _ => None,
        })
    }

    fn oldest_dead(&self, function: &FunctionId) -> Option<usize> {
        self.first_by(|item| match item.phase {
            Phase::Dead(order) if item.function == *function => Some(order),
            _ => None,
        })
    }

    fn due(&mut self) -> Reply {
        let mut count = 0;
        while let Some(at) = self.first_due() {
            count += 1;
            match self.items[at].phase {
                Phase::Ready => panic!("a ready request has no timer"),
                Phase::Waiting => {
                    self.items[at].make_ready();
                    self.dispatch(&self.items[at].function.clone());
                }
                Phase::Running(..) => {
                    self.revoke(at);
                    self.end(at, &AttemptEnd::TimedOut);
                }
                Phase::Accepted(_) => {
                    self.revoke(at);
                    self.end(at, &AttemptEnd::ReportTimedOut);
                }
                Phase::Dead(_) => self.remove(at),
            }
        }

        assert!(count < DUE_MAX);
        Reply::Changed { count, more: false }
    }

    fn end(&mut self, at: usize, end: &AttemptEnd) {
        let policy = self.policy_of(at);
        let item = &mut self.items[at];
        let function = item.function.clone();
        let by = item.holder().unwrap();
        if *end == AttemptEnd::PeerLost {
            item.losses += 1;
        }

        match end {
            AttemptEnd::Status(200) | AttemptEnd::ReportedSuccess => self.remove(at),
            AttemptEnd::Status(202) => {
                item.phase = Phase::Accepted(by);
                item.due = Some(self.now_ms + policy.timeout_ms);
            }
            AttemptEnd::Returned => {
                item.tries -= 1;
                item.make_ready();
            }
            AttemptEnd::BodyUnavailable => {
                item.tries -= 1;
                item.retry_after(self.now_ms, BODY_DELAY_MS);
            }
            AttemptEnd::PeerLost if item.losses <= LOSSES_FREE => {
                item.tries -= 1;
                item.make_ready();
            }
            AttemptEnd::Status(404) | AttemptEnd::Redirected { .. } => self.dead_letter(at),
            AttemptEnd::RetryAfter { delay_ms, .. } => self.retry(at, *delay_ms),
            _ => self.retry(at, 0),
        }

        self.dispatch(&function);
    }

    fn retry(&mut self, at: usize, delay_min_ms: u64) {
        let policy = self.policy_of(at);
        let item = &mut self.items[at];
        item.place = None;
        match policy.retry_delays_ms.get(item.tries as usize - 1) {
            Some(&delay_ms) => item.retry_after(self.now_ms, delay_ms.max(delay_min_ms)),
            None => self.dead_letter(at),
        }
    }

    fn dead_letter(&mut self, at: usize) {
        self.order += 1;
        let item = &mut self.items[at];
        item.phase = Phase::Dead(self.order);
        item.due = match self.limits.dead_age_ms {
            0 => None,
            age_ms => Some(self.now_ms + age_ms),
        };
    }

    fn requeue(&mut self, at: usize) {
        let item = &mut self.items[at];
        item.make_ready();
        item.place = None;
        item.tries = 0;
        item.losses = 0;
        let function = item.function.clone();
        self.dispatch(&function);
    }

    fn remove(&mut self, at: usize) {
        self.items.remove(at);
    }

    fn each(
        &mut self,
        function: &FunctionId,
        max: u32,
        first: fn(&Self, &FunctionId) -> Option<usize>,
        act: fn(&mut Self, usize),
    ) -> Reply {
        for count in 0..max {
            match first(self, function) {
                Some(at) => act(self, at),
                None => return Reply::Changed { count, more: false },
            }
        }
        Reply::Changed {
            count: max,
            more: first(self, function).is_some(),
        }
    }

    fn lose(&mut self, node: u64) {
        self.peers.remove(&node);
        while let Some(at) =
            self.first_by(|item| item.runs_on(node).then_some((item.due, item.order)))
        {
            self.end(at, &AttemptEnd::PeerLost);
        }
    }
}
