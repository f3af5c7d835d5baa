//! Memory for request bodies that are buffered before they are forwarded or stored.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::Payer;
use slimfaas_model::stats::BudgetState;
use slimfaas_model::time::duration;
use slimfaas_platform::clock::{self, Tick};

use super::{Budget, Exhausted, Grant, Holding, Priority, Revocation};

/// Bytes accounted before anything arrives: about the memory of an unfinished request without its
/// body.
const FIRST_BYTES: u64 = 16 << 10;

/// A body that receives less than this within [`STALLED_AFTER`] is stalled: 8 KiB per second.
const PROGRESS_BYTES: u64 = 16 << 10;
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// Maximum wait for memory. It exceeds [`STALLED_AFTER`], so that bodies that stall when the wait
/// starts are revoked in time.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum wait of an upload for its turn. Common proxies give up on a request after a minute.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(50);

/// The destination of a body. Each has a separate account within a client.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// A call of this function.
    Call(FunctionId),
    /// An event with this name.
    Event(Arc<str>),
    /// A request that the gateway answers itself, about this workload.
    GatewayApi(FunctionId),
}

/// A budget of body bytes.
pub type BodyBudget = Budget<Purpose, Arrival>;
/// One body's share of a [`BodyBudget`].
pub type BodyGrant = Grant<Purpose, Arrival>;

/// The memory of all buffered bodies.
pub struct BodyMemory(Arc<BodyBudget>);

impl BodyMemory {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: u64) -> Self {
        Self(Budget::new(limit))
    }

    /// Reserves memory for a body that has not started to arrive.
    ///
    /// # Errors
    ///
    /// Fails if no memory becomes free within a few seconds.
    pub async fn buffer(&self, sender: Payer, purpose: Purpose) -> Result<Buffer, Exhausted> {
        let client = match &purpose {
            Purpose::Call(id) | Purpose::GatewayApi(id) => sender.calling(&id.namespace),
            Purpose::Event(_) => sender,
        };
        let arrival = Arc::new(Arrival::begin());
        let grant = self
            .0
            .take_within(client, purpose, FIRST_BYTES, arrival, MEMORY_TIMEOUT)
            .await?;
        Ok(Buffer(grant))
    }

    /// Returns the limit in bytes.
    pub fn limit(&self) -> u64 {
        self.0.limit()
    }

    /// Returns the usage in bytes and the counters for metrics.
    pub fn state(&self) -> BudgetState {
        self.0.state()
    }
}

/// The grant of one body.
pub struct Buffer(BodyGrant);

impl Buffer {
    /// Grows to at least `bytes`, by doubling like the memory itself.
    ///
    /// # Errors
    ///
    /// Fails if the grant was revoked, or no memory becomes free within a few seconds.
    pub async fn grow_to(&mut self, bytes: u64) -> Result<(), Exhausted> {
        let held = self.0.amount();
        if bytes <= held {
            return Ok(());
        }
        self.0
            .grow_within(bytes.max(held * 2) - held, MEMORY_TIMEOUT)
            .await
    }

    /// Grows to the `bytes` that an upload needs, after the uploads before it have made room.
    ///
    /// # Errors
    ///
    /// Fails if the grant was revoked, or its turn has not come within 50 seconds.
    pub async fn grow_for_upload(&mut self, bytes: u64) -> Result<(), Exhausted> {
        let missing_bytes = bytes.saturating_sub(self.0.amount());
        let arrival = Arc::clone(self.arrival());
        let turn = self.0.grow_in_turn(missing_bytes, UPLOAD_TIMEOUT);
        arrival.paused_during(turn).await
    }

    /// Takes a grant of another budget for the same body. Revoking one revokes both.
    ///
    /// # Errors
    ///
    /// Fails if the other budget is exhausted.
    pub fn share_of(&self, other: &Arc<BodyBudget>, amount: u64) -> Result<BodyGrant, Exhausted> {
        other.take(
            self.0.client(),
            self.0.function().clone(),
            amount,
            Arc::clone(self.arrival()),
        )
    }

    /// Returns the progress of the body.
    pub fn arrival(&self) -> &Arc<Arrival> {
        self.0.holding()
    }
}

/// The progress of a body. Stalled bodies are revoked first.
#[derive(Debug)]
pub struct Arrival {
    bytes: AtomicU64,
    /// The tick at which the body last completed [`PROGRESS_BYTES`].
    progressed: AtomicU64,
    /// The gateway does not read the body now.
    is_paused: AtomicBool,
    phase: AtomicU8,
    revocation: Revocation,
    /// The body had stalled when its grant was revoked.
    was_stalled: AtomicBool,
}

/// The values of [`Arrival::phase`].
const ARRIVING: u8 = 0;
const KEPT: u8 = 1;
const HANDED_ON: u8 = 2;

/// The reason why a body gets no memory, or loses it. Clients see the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BufferRefusal {
    /// The body has waited too long, or too many others wait.
    #[error("the memory for request bodies is in use, and none became free in time")]
    Unavailable,
    /// The grant was revoked because the body had stalled.
    #[error("the body arrived at less than 8 KiB a second while others waited for its memory")]
    Stalled,
    /// The grant was revoked for a client that holds less.
    #[error("the memory for request bodies is in use, and this client or its namespace holds most")]
    Displaced,
}

impl Arrival {
    /// Starts tracking a body of which nothing has arrived.
    pub fn begin() -> Self {
        Self {
            bytes: AtomicU64::new(0),
            progressed: AtomicU64::new(Tick::of(clock::now()).0),
            is_paused: AtomicBool::new(false),
            phase: AtomicU8::new(ARRIVING),
            revocation: Revocation::default(),
            was_stalled: AtomicBool::new(false),
        }
    }

    /// Records that `bytes` more have arrived.
    pub fn received(&self, bytes: usize) {
        let before = self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if before / PROGRESS_BYTES != (before + bytes as u64) / PROGRESS_BYTES {
            self.progressed
                .store(Tick::of(clock::now()).0, Ordering::Relaxed);
        }
    }

    /// Awaits something other than the client, such as memory or a disk. That time does not make the
    /// body a stalled one.
    pub async fn paused_during<T>(&self, wait: impl Future<Output = T>) -> T {
        let paused_at = clock::now();
        self.is_paused.store(true, Ordering::Relaxed);
        scopeguard::defer! {
            let paused_millis = duration::millis(paused_at.elapsed());
            self.progressed.fetch_add(paused_millis, Ordering::Relaxed);
            self.is_paused.store(false, Ordering::Relaxed);
        }

        wait.await
    }

    /// Marks the body as complete and staying in memory.
    pub fn mark_buffered(&self) {
        self.phase.store(KEPT, Ordering::Relaxed);
    }

    /// Marks the body as complete and being stored, which cannot be aborted.
    pub fn hand_on(&self) {
        self.phase.store(HANDED_ON, Ordering::Relaxed);
    }

    /// Runs `work` and drops it if the grant is revoked.
    ///
    /// # Errors
    ///
    /// Fails if the grant is revoked before `work` ends.
    pub async fn unless_revoked<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, BufferRefusal> {
        tokio::select! {
            biased; // finished work counts
            done = work => Ok(done),
            () = self.revocation.revoked() => Err(self.revocation_cause()),
        }
    }

    fn revocation_cause(&self) -> BufferRefusal {
        if self.was_stalled.load(Ordering::Relaxed) {
            BufferRefusal::Stalled
        } else {
            BufferRefusal::Displaced
        }
    }
}

impl Holding for Arrival {
    fn priority(&self, amount: u64) -> Priority {
        match self.phase.load(Ordering::Relaxed) {
            ARRIVING if self.is_paused.load(Ordering::Relaxed) => Priority::InUse(amount),
            ARRIVING => {
                let progressed = Tick(self.progressed.load(Ordering::Relaxed));
                let waited = progressed.until(Tick::of(clock::now()));
                if waited < STALLED_AFTER {
                    return Priority::InUse(amount);
                }
                Priority::Unused(duration::millis(waited))
            }
            KEPT => Priority::InUse(amount),
            _handed_on => Priority::Pinned,
        }
    }

    fn revoke(&self) {
        if matches!(self.priority(0), Priority::Unused(_)) {
            self.was_stalled.store(true, Ordering::Relaxed);
        }
        self.revocation.revoke();
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use futures::future::{join, join_all};
    use slimfaas_model::net::client::Tenant;
    use tokio::time::sleep;

    use super::*;

    const MIB: u64 = 1 << 20;
    /// The memory for bodies with the chart's defaults, in which twelve uploads run at once.
    const CHART_BYTES: u64 = 17 * MIB;

    const CLIENT: Payer = Payer {
        tenant: None,
        address: IpAddr::V4(Ipv4Addr::LOCALHOST),
    };

    fn call() -> Purpose {
        Purpose::Call(FunctionId::new("default", "f"))
    }

    #[tokio::test(start_paused = true)]
    async fn revokes_a_stalled_body_for_the_same_client_and_function() {
        let memory = BodyMemory::new(FIRST_BYTES);
        let stalled = memory.buffer(CLIENT, call()).await.unwrap();

        let began = clock::now();
        assert!(memory.buffer(CLIENT, call()).await.is_ok());
        assert_eq!(began.elapsed(), STALLED_AFTER);

        assert_eq!(
            stalled
                .arrival()
                .unless_revoked(std::future::pending::<()>())
                .await,
            Err(BufferRefusal::Stalled)
        );
        assert_eq!(memory.state().revoked, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_revoked_body_that_makes_progress_is_not_called_slow() {
        let arrival = Arrival::begin();
        arrival.revoke();

        let outcome = arrival.unless_revoked(std::future::pending::<()>()).await;
        assert_eq!(outcome, Err(BufferRefusal::Displaced));
    }

    #[tokio::test(start_paused = true)]
    async fn keeps_a_body_that_makes_progress() {
        let arrival = Arrival::begin();
        for _ in 0..4 {
            sleep(STALLED_AFTER / 2).await;
            arrival.received(usize::try_from(PROGRESS_BYTES).unwrap());
            assert_eq!(arrival.priority(7), Priority::InUse(7));
        }

        sleep(STALLED_AFTER).await;
        arrival.received(300);
        assert_eq!(arrival.priority(7), Priority::Unused(2000));

        arrival.mark_buffered();
        assert_eq!(arrival.priority(7), Priority::InUse(7));

        arrival.hand_on();
        assert_eq!(arrival.priority(7), Priority::Pinned);
    }

    #[tokio::test(start_paused = true)]
    async fn growing_bodies_do_not_deadlock() {
        let memory = BodyMemory::new(2 * FIRST_BYTES);
        let first = memory.buffer(CLIENT, call()).await.unwrap();
        let second = memory.buffer(CLIENT, call()).await.unwrap();
        let grow =
            |mut buffer: Buffer| async move { buffer.grow_to(2 * FIRST_BYTES).await.is_ok() };

        let began = clock::now();
        assert_eq!(join(grow(first), grow(second)).await, (true, false));
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test]
    async fn a_buffer_accounts_for_what_has_arrived() {
        let memory = BodyMemory::new(10 * FIRST_BYTES);
        let mut buffer = memory.buffer(CLIENT, call()).await.unwrap();

        for (bytes, used) in [
            (1, 1),
            (FIRST_BYTES, 1),
            (FIRST_BYTES + 1, 2),
            (5 * FIRST_BYTES, 5),
        ] {
            buffer.grow_to(bytes).await.unwrap();
            assert_eq!(memory.state().used, used * FIRST_BYTES, "{bytes}");
        }
    }

    fn user(number: u8) -> Payer {
        Payer::new(None, Ipv4Addr::new(192, 0, 2, number).into())
    }

    /// Uploads for `seconds` without stalling. Returns the wait for memory, or `None` after a failure.
    async fn upload(memory: &BodyMemory, client: Payer, seconds: u64) -> Option<Duration> {
        let began = clock::now();
        let mut buffer = memory.buffer(client, call()).await.ok()?;
        let arrival = Arc::clone(buffer.arrival());

        let uploading = async {
            buffer.grow_for_upload(MIB).await.ok()?;
            let waited = began.elapsed();
            for _ in 0..seconds {
                sleep(Duration::from_secs(1)).await;
                arrival.received(usize::try_from(PROGRESS_BYTES).unwrap());
            }
            Some(waited)
        };
        arrival.unless_revoked(uploading).await.ok()?
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_wait_for_memory_and_leave_room_for_small_bodies() {
        for users in [1, 2, 4, 5, 7, 13, 40, 100] {
            let memory = BodyMemory::new(CHART_BYTES);
            let uploads = (0..100).map(|number| upload(&memory, user(number % users), 4));
            let small_body = async {
                sleep(Duration::from_secs(1)).await;
                let mut buffer = memory.buffer(user(200), call()).await.unwrap();
                buffer.grow_to(192 << 10).await.unwrap();
            };

            let (waits, ()) = join(join_all(uploads), small_body).await;

            assert!(waits.iter().all(Option::is_some), "{users}: {waits:?}");
            assert_eq!(memory.state().revoked, 0, "{users}");
            assert_eq!(memory.state().used, 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_client_with_the_fewest_uploads_goes_next() {
        let memory = BodyMemory::new(CHART_BYTES);
        let backlog = join_all((0..60).map(|_| upload(&memory, user(1), 4)));
        let newcomer = async {
            sleep(Duration::from_secs(1)).await;
            upload(&memory, user(2), 4).await
        };

        let (backlog, waited) = join(backlog, newcomer).await;

        assert!(waited.unwrap() < Duration::from_secs(4), "{waited:?}");
        assert!(backlog.iter().all(Option::is_some));
    }

    #[tokio::test(start_paused = true)]
    async fn endless_uploads_delay_another_client_by_ten_seconds() {
        let memory = BodyMemory::new(CHART_BYTES);
        let endless = join_all((0..12).map(|_| upload(&memory, user(1), 600)));
        let newcomer = async {
            sleep(Duration::from_secs(1)).await;
            upload(&memory, user(2), 4).await
        };

        let (_, waited) = join(endless, newcomer).await;

        assert_eq!(waited, Some(Duration::from_secs(10)));
        assert_eq!(memory.state().revoked, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_gains_no_turns_by_its_pods() {
        let memory = BodyMemory::new(CHART_BYTES);
        let in_namespace = |namespace, number| Payer {
            tenant: Some(Tenant::of(namespace)),
            ..user(number)
        };
        let pods = (0..30).map(|number| upload(&memory, in_namespace("evil", number), 600));
        let ingress = (0..2).map(|_| async {
            sleep(Duration::from_secs(1)).await;
            upload(&memory, in_namespace("shop", 200), 100).await
        });

        let (_, waits) = join(join_all(pods), join_all(ingress)).await;

        assert_eq!(waits, [Some(Duration::from_secs(10)); 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_takes_the_memory_of_a_stalled_one() {
        for newcomer in [user(1), user(2)] {
            let memory = BodyMemory::new(2 * MIB);
            let mut stalled = memory.buffer(user(1), call()).await.unwrap();
            stalled.grow_for_upload(MIB).await.unwrap();

            assert_eq!(upload(&memory, newcomer, 1).await, Some(STALLED_AFTER));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_for_the_disk_is_no_stall() {
        let arrival = Arrival::begin();
        let slow_write = async {
            sleep(5 * STALLED_AFTER).await;
            arrival.priority(7)
        };

        assert_eq!(arrival.paused_during(slow_write).await, Priority::InUse(7));
        assert_eq!(arrival.priority(7), Priority::InUse(7));

        sleep(STALLED_AFTER).await;
        assert_eq!(arrival.priority(7), Priority::Unused(2000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_wait_ends_the_pause() {
        let arrival = Arrival::begin();
        let endless_write = arrival.paused_during(std::future::pending::<()>());
        let cancelled = tokio::time::timeout(STALLED_AFTER, endless_write).await;
        assert!(cancelled.is_err());

        sleep(STALLED_AFTER).await;
        assert_eq!(arrival.priority(7), Priority::Unused(2000));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_uploads_from_many_addresses_do_not_block_another_namespace() {
        let memory = BodyMemory::new(CHART_BYTES);
        let slow_uploads = (0..30).map(|number| upload(&memory, user(number), 600));
        let to_other_namespace = async {
            sleep(Duration::from_secs(1)).await;
            let began = clock::now();
            let purpose = Purpose::Call(FunctionId::new("shop", "f"));
            let mut buffer = memory.buffer(user(200), purpose).await.unwrap();
            buffer.grow_for_upload(MIB).await.unwrap();
            began.elapsed()
        };

        let (_, waited) = join(join_all(slow_uploads), to_other_namespace).await;

        assert_eq!(waited, Duration::from_secs(10));
    }
}
