//! One turn of a namespace: grants its new wishes, and writes its status if that has changed.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use chrono::{DateTime, SubsecRound, Utc};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, Patch};
use kube::{Api, Client};
use serde_json::{Value, json};
use slimfaas_kube_objects::client::{NOT_FOUND, RequestError};
use slimfaas_kube_objects::object::{NAME_MAX, Uid};
use slimfaas_kube_objects::wishes::{
    NOT_EVALUABLE, OUTCOME_PREFIX, REJECTED, REPORT, STATUS, TRUNCATED, UPDATED, VALID_UNTIL,
    WISHES, outcome_in,
};
use slimfaas_model::scaling::wish::{
    CLOCK_TOLERANCE, Wish, WishVerb, is_hold_in_force, subject_key,
};
use slimfaas_orchestrator::WishHandler;
use slimfaas_platform::clock;
use slimfaas_registry::view::Function;
use tokio::time::sleep;

use super::rate_limit::{WriteBucket, WritePermits};
use crate::patches::{json_patch, patch_params};
use crate::record_store;
use crate::state::KubeOrchestrator;

/// Key of the status with the namespace of the gateways that write it.
const GATEWAY: &str = "gateway";
/// Maximum size of the states in one status, and of its report.
const STATES_BYTES_MAX: usize = 256 << 10;
/// Maximum size of an outcome that is taken over from a stored status.
const OUTCOME_BYTES_MAX: usize = 1024;

/// Lifetime of a status, by which a reader notices that no gateway maintains it.
const VALIDITY: Duration = Duration::from_mins(65);
/// Remaining lifetime at which an unchanged status is renewed.
const RENEWAL_MARGIN: Duration = Duration::from_mins(5);

/// Delay after a failed turn.
const RETRY_DELAY: Duration = Duration::from_secs(30);

type StatusData = BTreeMap<String, String>;
/// The workloads of each group or function, by the key of its wish and status.
type Subjects = BTreeMap<String, Vec<Arc<Function>>>;

/// A status as the watch shows it. Tenants can write it too, so its content is not kept.
#[derive(Clone)]
pub(super) struct StoredStatus {
    pub(super) uid: Uid,
    pub(super) namespace: Arc<str>,
    /// This installation has written it, and it does not merely wait for a finalizer.
    pub(super) is_own: bool,
    valid_until: DateTime<Utc>,
    digest: u64,
}

impl StoredStatus {
    pub(super) fn of(object: ConfigMap, gateway: &str) -> Option<Self> {
        let mut data = object.data.unwrap_or_default();
        let valid_until = data.remove(VALID_UNTIL).unwrap_or_default();
        data.remove(UPDATED);
        data.remove(REPORT);

        Some(Self {
            uid: object.metadata.uid?.into(),
            namespace: object.metadata.namespace?.into(),
            is_own: data.get(GATEWAY).is_some_and(|writer| writer == gateway)
                && object.metadata.deletion_timestamp.is_none(),
            valid_until: valid_until.parse().unwrap_or_default(),
            digest: digest(&data),
        })
    }

    pub(super) fn needs_renewal(&self, now: DateTime<Utc>) -> bool {
        self.valid_until < now + RENEWAL_MARGIN
    }
}

/// Decides whether this installation maintains the status of a namespace.
fn is_responsible(stored: Option<&StoredStatus>, has_content: bool, now: DateTime<Utc>) -> bool {
    match stored {
        Some(status) if status.is_own => true,
        // Two installations that serve one namespace must not overwrite each other without end.
        Some(status) if now < status.valid_until => false,
        _ => has_content,
    }
}

/// The answer to a wish. `Display` gives its text in the status.
#[derive(Debug, thiserror::Error)]
enum WishOutcome {
    #[error("accepted")]
    Accepted,
    #[error("ended")]
    Ended,
    /// The text with which an earlier turn has answered.
    #[error("{0}")]
    Answered(String),
    #[error(
        "{REJECTED}expected `awake until`, `wake at` or `sleep at`, and a time such as \
         2027-01-04T18:00:00Z"
    )]
    Malformed,
    #[error(
        "{REJECTED}expected the key of a group or a function in {STATUS}; a member has the key of \
         its group"
    )]
    UnknownSubject,
    #[error("{REJECTED}a hold is ignored while its end is more than 7 days ahead")]
    TooLong,
    #[error("{REJECTED}expected the present time, which was {0:?}")]
    NotNow(DateTime<Utc>),
    #[error("{REJECTED}{0}")]
    Refused(String),
}

fn digest(data: &StatusData) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(data)
}

pub(super) struct NamespaceTurn {
    pub(super) namespace: Arc<str>,
    pub(super) stored: Option<StoredStatus>,
    pub(super) needs_retry: bool,
    /// The entries of the status about wishes, even if their write has failed.
    outcomes: StatusData,
    bucket: WriteBucket,
}

impl NamespaceTurn {
    pub(super) fn new(namespace: &Arc<str>) -> Self {
        Self {
            namespace: Arc::clone(namespace),
            stored: None,
            needs_retry: false,
            outcomes: StatusData::new(),
            bucket: WriteBucket::full(),
        }
    }
}

pub(super) struct StatusWriter<'a> {
    pub(super) kube: &'a KubeOrchestrator,
    pub(super) handler: &'a dyn WishHandler,
    pub(super) permits: WritePermits,
}

impl StatusWriter<'_> {
    /// Takes a turn, and returns when the namespace may have another.
    pub(super) async fn run(&self, mut turn: NamespaceTurn) -> NamespaceTurn {
        turn.needs_retry = false;
        let result = self.reconcile(&mut turn).await;
        turn.needs_retry |= result.is_err();
        if let Err(error) = result
            && !error.is_superseded()
        {
            tracing::warn!(%error, namespace = %turn.namespace, "failed to update {STATUS}; will retry");
            sleep(RETRY_DELAY).await;
        }

        turn.bucket.ready().await;
        turn
    }

    async fn reconcile(&self, turn: &mut NamespaceTurn) -> Result<(), RequestError> {
        let kube = self.kube;
        let client = &kube.clients.background;
        let gateway = &kube.options.namespace;
        let namespace = &Arc::clone(&turn.namespace);
        let stored = turn.stored.take();

        // During a restore, a status that its hook has removed must not come back.
        let is_removed = stored.is_none() && kube.index().is_uninstalling(namespace);
        let is_listed = kube.index().namespaces.listing().is_settled(namespace);
        if is_removed || !is_listed || kube.index().joining.contains_key(namespace) {
            return Err(RequestError::Outdated);
        }

        let subjects = self.subjects(namespace);
        let excess = kube.index().namespaces.listing().excess(namespace);
        let is_dry = kube.index().namespaces.is_dry(namespace);
        let has_content = !subjects.is_empty() || (excess.is_some() && !is_dry);
        if !is_responsible(stored.as_ref(), has_content, clock::utc()) {
            return Ok(());
        }
        if subjects.is_empty() {
            if is_dry || self.has_left(namespace) {
                return self.write(turn, remove(client, gateway, namespace)).await;
            }
            turn.needs_retry = true;
        }

        let wishes = kube.index().wishes.by_namespace.get(namespace).cloned();
        turn.outcomes = match &wishes {
            Some(wishes) => self.grant_all(turn, &wishes.by_key, &subjects).await?,
            None => StatusData::new(),
        };

        let mut data = self.summarize(namespace).await?;
        data.extend(turn.outcomes.clone());
        data.insert(GATEWAY.to_owned(), gateway.clone());
        if let Some(excess) = excess {
            data.insert(NOT_EVALUABLE.to_owned(), excess.to_string());
        }

        match stored {
            Some(status)
                if status.digest == digest(&data) && !status.needs_renewal(clock::utc()) => {}
            Some(_) => {
                let patch = json_patch(
                    &json!([{"op": "add", "path": "/data", "value": self.dated(&data, namespace)}]),
                );
                let api = config_maps(client, namespace);
                self.write(turn, api.patch(STATUS, &patch_params(), &patch))
                    .await?;
            }
            None => {
                let request = record_store::create(
                    client,
                    gateway,
                    namespace,
                    STATUS,
                    self.dated(&data, namespace),
                );
                self.write(turn, request).await?;
            }
        }

        // Users then need no permission to create ConfigMaps.
        if wishes.is_none() && !subjects.is_empty() {
            let request = record_store::create(client, gateway, namespace, WISHES, Value::Null);
            self.write(turn, request).await?;
        }
        Ok(())
    }

    /// Adds the entries that change with time. They are not in the digest, and so cause no write.
    fn dated(&self, data: &StatusData, namespace: &Arc<str>) -> Value {
        let now = clock::utc().trunc_subsecs(0);
        let mut data = json!(data);
        data[UPDATED] = json!(format!("{now:?}"));
        data[VALID_UNTIL] = json!(format!("{:?}", now + VALIDITY));
        if let Some(report) = self.handler.report(namespace)
            && report.len() <= STATES_BYTES_MAX
        {
            data[REPORT] = json!(report);
        }
        data
    }

    async fn write<T, E: Into<RequestError>>(
        &self,
        turn: &mut NamespaceTurn,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<(), RequestError> {
        let write = Box::pin(async {
            if !self.kube.is_leader() {
                return Err(RequestError::Outdated);
            }
            self.kube.status_writes.fetch_add(1, Ordering::Relaxed);
            self.kube.request(request).await.map(drop)
        });
        self.permits.send(&mut turn.bucket, write).await
    }

    /// Returns whether a namespace without functions can lose its wishes. A workload that is being
    /// replaced keeps its record, and so its hold.
    fn has_left(&self, namespace: &str) -> bool {
        let index = self.kube.index();
        let has_records = index
            .records
            .keys(namespace, &self.kube.options.namespace)
            .next()
            .is_some();
        index.namespaces.is_foreign(namespace)
            || (index.namespaces.serves(namespace) && index.knows(namespace) && !has_records)
    }

    fn subjects(&self, namespace: &str) -> Subjects {
        if self.kube.index().namespaces.is_dry(namespace) {
            return Subjects::new();
        }

        let ids = self.kube.index().workloads_in(namespace);
        let view = self.kube.registry.view();

        let mut subjects = Subjects::new();
        for function in ids.iter().filter_map(|id| view.function(id)) {
            subjects
                .entry(key_of(function))
                .or_default()
                .push(Arc::clone(function));
        }
        subjects
    }

    /// Fails while a state is unknown, as on a new leader, since a reader would miss its subject.
    async fn summarize(&self, namespace: &str) -> Result<StatusData, RequestError> {
        let mut data = StatusData::new();
        let mut bytes = 0;

        // Groups come first.
        for (key, members) in self.subjects(namespace).into_iter().rev() {
            tokio::task::consume_budget().await;
            if key.len() > NAME_MAX {
                continue;
            }

            let state = self.handler.summarize(&members);
            let state = state.ok_or(RequestError::Outdated)?;
            bytes += key.len() + state.len();
            if bytes > STATES_BYTES_MAX {
                data.insert(TRUNCATED.to_owned(), "true".to_owned());
                break;
            }
            data.insert(key, state);
        }
        Ok(data)
    }

    /// Returns the entries of the status for all `wishes`.
    async fn grant_all(
        &self,
        turn: &NamespaceTurn,
        wishes: &BTreeMap<String, String>,
        subjects: &Subjects,
    ) -> Result<StatusData, RequestError> {
        // The stored status tells what a former leader has granted.
        let mut stored = StatusData::new();
        if wishes
            .iter()
            .any(|(key, text)| outcome_in(&turn.outcomes, key, text).is_none())
        {
            let api = config_maps(&self.kube.clients.background, &turn.namespace);
            let status = self.kube.request(api.get_opt(STATUS)).await?;
            stored = status.and_then(|status| status.data).unwrap_or_default();
            stored.retain(|key, entry| {
                key.starts_with(OUTCOME_PREFIX) && entry.len() <= OUTCOME_BYTES_MAX
            });
        }

        let mut outcomes = StatusData::new();
        for (key, text) in wishes {
            let former = outcome_in(&turn.outcomes, key, text).or(outcome_in(&stored, key, text));
            let outcome = match (Wish::parse(text), former, subjects.get(key)) {
                (None, ..) => WishOutcome::Malformed,
                (Some(wish), Some(outcome), _) if wish.verb != WishVerb::Hold => {
                    WishOutcome::Answered(outcome.to_owned())
                }
                (Some(wish), _, Some(members)) => self.grant(wish, members).await,
                (Some(_), _, None) => WishOutcome::UnknownSubject,
            };
            outcomes.insert(
                format!("{OUTCOME_PREFIX}{key}"),
                format!("{text}: {outcome}"),
            );
        }
        Ok(outcomes)
    }

    async fn grant(&self, wish: Wish, members: &[Arc<Function>]) -> WishOutcome {
        let now = clock::utc();
        let present = now - CLOCK_TOLERANCE..now + CLOCK_TOLERANCE;

        match wish.verb {
            WishVerb::Hold if wish.time <= now => WishOutcome::Ended,
            WishVerb::Hold if !is_hold_in_force(wish.time, now) => WishOutcome::TooLong,
            WishVerb::Wake | WishVerb::Sleep if !present.contains(&wish.time) => {
                WishOutcome::NotNow(now)
            }
            verb => match self.handler.grant(members, verb).await {
                Ok(()) => WishOutcome::Accepted,
                Err(reason) => WishOutcome::Refused(reason),
            },
        }
    }
}

fn key_of(function: &Function) -> String {
    subject_key(&function.id.name, function.spec.group.as_deref())
}

fn config_maps(client: &Client, namespace: &str) -> Api<ConfigMap> {
    Api::namespaced(client.clone(), namespace)
}

/// Stores an administrator's hold, which ends at `until` in Unix seconds, as any user would.
pub(crate) async fn store_hold(
    kube: &KubeOrchestrator,
    member: &Function,
    until: Option<i64>,
) -> Result<(), RequestError> {
    let client = &kube.clients.background;
    let namespace = &member.id.namespace;
    let key = key_of(member);
    let wishes = kube.index().wishes.by_namespace.get(namespace).cloned();
    if let Some(wishes) = wishes {
        if until.is_some() && !wishes.has_room_for(&key, clock::utc().timestamp()) {
            let message = "the namespace has too many holds; end one of them first";
            return Err(RequestError::Unstorable(message.to_owned()));
        }
    } else {
        record_store::create(
            client,
            &kube.options.namespace,
            namespace,
            WISHES,
            Value::Null,
        )
        .await?;
    }

    let verb = WishVerb::Hold;
    let end = until.and_then(|seconds| DateTime::from_timestamp(seconds, 0));
    let text = end.map(|time| Wish { verb, time }.to_string());
    let patch = Patch::Merge(json!({"data": {key: text}}));
    config_maps(client, namespace)
        .patch(WISHES, &patch_params(), &patch)
        .await?;
    Ok(())
}

/// Deletes the wishes and the status of a namespace, unless they are another installation's.
pub(crate) async fn remove(client: &Client, gateway: &str, namespace: &str) -> kube::Result<()> {
    let api = config_maps(client, namespace);
    let status = api.get_opt(STATUS).await?;
    if status
        .and_then(|object| StoredStatus::of(object, gateway))
        .is_some_and(|status| !status.is_own)
    {
        return Ok(());
    }

    // The status goes last, so that the next leader continues after a crash.
    for name in [WISHES, STATUS] {
        match api.delete(name, &DeleteParams::default()).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if status.code == NOT_FOUND => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
