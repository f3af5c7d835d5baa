//! Lists and watches objects, with the events and errors of kube's watcher. Nothing here is generic,
//! so it is compiled once.

use std::error::Error as StdError;
use std::time::Duration;
use std::{io, iter};

use futures::stream::{self, BoxStream, StreamExt};
use kube::api::{ListParams, PartialObjectMeta, WatchParams};
use kube::core::{DynamicObject, Request, Status};
use kube::runtime::watcher::{self, Error, Event, InitialListStrategy};
use kube::{Client, ResourceExt};
use serde::Deserialize;

use super::WatchEvents;
use super::response::{ApiResponse, incomplete};
use crate::bounds::scanner::{BoundedObject, ResponsePart, ResponseShape};
use crate::decode::Decode;

/// Time after which the API server ends a watch.
const WATCH_SECONDS: u32 = 290;
/// Silence after which the end of a watch is overdue.
const IDLE_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 5);
/// The status for a resource version that is too old to watch from.
const GONE: u16 = 410;
/// The annotation of the bookmark that ends a streaming list.
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// The address of a collection.
#[derive(Clone)]
pub(super) struct ListSource {
    pub(super) client: Client,
    pub(super) path: String,
    /// Only the metadata of the objects is requested.
    pub(super) is_metadata_only: bool,
}

impl ListSource {
    async fn open_list(&self, params: &ListParams) -> kube::Result<ApiResponse> {
        let requests = Request::new(&self.path);
        let request = if self.is_metadata_only {
            requests.list_metadata(params)
        } else {
            requests.list(params)
        };

        let request = request.map_err(kube::Error::BuildRequest)?;
        ApiResponse::open(&self.client, request, ResponseShape::List).await
    }

    async fn open_watch(&self, params: &WatchParams, version: &str) -> kube::Result<ApiResponse> {
        let requests = Request::new(&self.path);
        let request = if self.is_metadata_only {
            requests.watch_metadata(params, version)
        } else {
            requests.watch(params, version)
        };

        let request = request.map_err(kube::Error::BuildRequest)?;
        ApiResponse::open(&self.client, request, ResponseShape::Events).await
    }
}

/// The fields of a list or an event that the protocol needs.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ProtocolFields {
    r#type: Option<WatchEventType>,
    metadata: ListPosition,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum WatchEventType {
    Added,
    Modified,
    Deleted,
    Bookmark,
    Error,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListPosition {
    resource_version: String,
    r#continue: Option<String>,
}

impl ProtocolFields {
    fn parse(json: &[u8]) -> kube::Result<Self> {
        serde_json::from_slice(json).map_err(kube::Error::SerdeError)
    }
}

/// Returns the objects of all pages of a list. The stream ends after an error.
pub(super) fn list(
    source: ListSource,
    params: ListParams,
) -> BoxStream<'static, kube::Result<BoundedObject>> {
    let list = PagedList::new(source, params);
    stream::try_unfold(list, |mut list| async move {
        Ok(list.next().await?.map(|object| (object, list)))
    })
    .boxed()
}

/// Lists the objects, and then watches them. The stream continues after errors.
pub(super) fn watch(source: ListSource, config: watcher::Config) -> WatchEvents<BoundedObject> {
    let watch = ListWatch {
        source,
        config,
        phase: WatchPhase::Unlisted,
    };
    stream::unfold(watch, |mut watch| async move {
        loop {
            if let Some(event) = watch.step().await.transpose() {
                return Some((event, watch));
            }
        }
    })
    .boxed()
}

struct PagedList {
    source: ListSource,
    params: ListParams,
    page: Option<ApiResponse>,
    /// The resource version of the list, once it is complete.
    version: Option<String>,
}

impl PagedList {
    fn new(source: ListSource, params: ListParams) -> Self {
        Self {
            source,
            params,
            page: None,
            version: None,
        }
    }

    async fn next(&mut self) -> kube::Result<Option<BoundedObject>> {
        while self.version.is_none() {
            let mut page = match self.page.take() {
                Some(page) => page,
                None => self.source.open_list(&self.params).await?,
            };
            let position = match page.next_part().await?.ok_or_else(incomplete)? {
                ResponsePart::Object(object) => {
                    self.page = Some(page);
                    return Ok(Some(object));
                }
                ResponsePart::Envelope(json) => ProtocolFields::parse(&json)?.metadata,
            };

            // Dropping the body before its end would reset the stream.
            page.next_part().await?;
            match position.r#continue {
                Some(token) if !token.is_empty() => self.params.continue_token = Some(token),
                _ => self.version = Some(position.resource_version),
            }
        }
        Ok(None)
    }
}

struct ListWatch {
    source: ListSource,
    config: watcher::Config,
    phase: WatchPhase,
}

#[derive(Default)]
enum WatchPhase {
    #[default]
    Unlisted,
    Listing(Box<PagedList>),
    /// All changes up to this resource version are reported, and no watch is open.
    Resuming(String),
    /// A watch is open. It has no version until the end of its streaming list.
    Watching(Box<ApiResponse>, Option<String>),
}

type WatchStep = watcher::Result<Option<Event<BoundedObject>>>;

impl ListWatch {
    /// Awaits one response, object or event. Unless it sets another phase, a new list follows.
    async fn step(&mut self) -> WatchStep {
        match std::mem::take(&mut self.phase) {
            WatchPhase::Unlisted => {
                self.phase = match self.config.initial_list_strategy {
                    InitialListStrategy::ListWatch => self.paged_list(),
                    InitialListStrategy::StreamingList => self.open(None).await?,
                };
                Ok(Some(Event::Init))
            }
            WatchPhase::Listing(mut list) => {
                if let Some(object) = list.next().await.map_err(Error::InitialListFailed)? {
                    self.phase = WatchPhase::Listing(list);
                    return Ok(Some(Event::InitApply(object)));
                }

                let version = list.version.filter(|version| !version.is_empty());
                self.phase = WatchPhase::Resuming(version.ok_or(Error::NoResourceVersion)?);
                Ok(Some(Event::InitDone))
            }
            WatchPhase::Resuming(version) => {
                // A failure to open the watch keeps the version.
                self.phase = WatchPhase::Resuming(version.clone());
                self.phase = self.open(Some(version)).await?;
                Ok(None)
            }
            WatchPhase::Watching(response, version) => self.receive(response, version).await,
        }
    }

    fn paged_list(&self) -> WatchPhase {
        let params = ListParams {
            label_selector: self.config.label_selector.clone(),
            field_selector: self.config.field_selector.clone(),
            limit: self.config.page_size,
            ..ListParams::default()
        };
        WatchPhase::Listing(Box::new(PagedList::new(self.source.clone(), params)))
    }

    /// Opens a watch from a `version`, or else a streaming list.
    async fn open(&mut self, version: Option<String>) -> watcher::Result<WatchPhase> {
        let params = WatchParams {
            label_selector: self.config.label_selector.clone(),
            field_selector: self.config.field_selector.clone(),
            timeout: Some(WATCH_SECONDS),
            bookmarks: true,
            send_initial_events: version.is_none(),
        };
        let opened = self
            .source
            .open_watch(&params, version.as_deref().unwrap_or("0"));
        let response = opened.await.map_err(Error::WatchStartFailed)?;
        Ok(WatchPhase::Watching(Box::new(response), version))
    }

    async fn receive(
        &mut self,
        mut response: Box<ApiResponse>,
        version: Option<String>,
    ) -> WatchStep {
        // A watch that ends or fails resumes from its version.
        let is_listed = version.is_some();
        self.phase = version.map(WatchPhase::Resuming).unwrap_or_default();

        let received = tokio::time::timeout(IDLE_TIMEOUT, next_event(&mut response)).await;
        let (kind, object) = match received {
            Ok(Ok(Some(event))) => event,
            Ok(Err(error)) if !is_closed_connection(&error) => {
                return Err(Error::WatchFailed(error));
            }
            _ => return Ok(None),
        };

        let Some(version) = version_of(&object) else {
            return Err(self.fail(kind, &object));
        };
        let event = match kind {
            WatchEventType::Added | WatchEventType::Modified if is_listed => {
                Some(Event::Apply(object))
            }
            WatchEventType::Added | WatchEventType::Modified => Some(Event::InitApply(object)),
            WatchEventType::Deleted => Some(Event::Delete(object)),
            WatchEventType::Bookmark if !is_listed && ends_initial_events(&object) => {
                Some(Event::InitDone)
            }
            WatchEventType::Bookmark => None,
            WatchEventType::Error => return Err(self.fail(kind, &object)),
        };

        let can_resume = is_listed || matches!(event, Some(Event::InitDone));
        self.phase = WatchPhase::Watching(response, can_resume.then_some(version));
        Ok(event)
    }

    /// Converts an event without a version, and starts a new list if the watch cannot resume.
    fn fail(&mut self, kind: WatchEventType, object: &BoundedObject) -> Error {
        let error = match (kind, Status::from_json(object.json())) {
            (WatchEventType::Error, Ok(status)) => Error::WatchError(status.boxed()),
            _ => Error::NoResourceVersion,
        };
        if !matches!(&error, Error::WatchError(status) if status.code != GONE) {
            self.phase = WatchPhase::Unlisted;
        }
        error
    }
}

/// Returns the type and the object of the next event, or `None` at the end of the watch.
async fn next_event(
    response: &mut ApiResponse,
) -> kube::Result<Option<(WatchEventType, BoundedObject)>> {
    let mut last = None;
    while let Some(part) = response.next_part().await? {
        match part {
            ResponsePart::Object(object) => last = Some(object),
            ResponsePart::Envelope(json) => {
                let kind = ProtocolFields::parse(&json)?.r#type;
                return kind.zip(last).map(Some).ok_or_else(incomplete);
            }
        }
    }
    Ok(None)
}

fn version_of(object: &BoundedObject) -> Option<String> {
    #[derive(Deserialize)]
    struct Versioned {
        metadata: ListPosition,
    }

    let Versioned { metadata } = serde_json::from_str(object.json()).ok()?;
    Some(metadata.resource_version).filter(|version| !version.is_empty())
}

fn ends_initial_events(bookmark: &BoundedObject) -> bool {
    PartialObjectMeta::<DynamicObject>::from_json(bookmark.json())
        .is_ok_and(|bookmark| bookmark.annotations().contains_key(INITIAL_EVENTS_END))
}

/// Load balancers end long watches by closing their connections, which is no failure.
fn is_closed_connection(error: &(dyn StdError + 'static)) -> bool {
    iter::successors(Some(error), |&error| error.source())
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::UnexpectedEof)
}
