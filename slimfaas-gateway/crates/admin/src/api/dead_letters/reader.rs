//! Reads dead letters from the store, and converts them into the models of SlimFaas (.NET).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_api::dead_letters::{
    CursorPage, DeadLetterMessage, DeadLetterRequest, DeadLetterSummary, HeaderValues,
};
use slimfaas_config::QueueLimits;
use slimfaas_dispatch::queue::{failure_reason, store_rejection};
use slimfaas_model::access::credentials::{redact_header, redact_query};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::request::{QueuedBody, RequestPayload};
use slimfaas_platform::clock;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::view::View;
use slimfaas_store::state::queue::request::{QueuedRequest, RequestPhase};
use slimfaas_store::{RequestRecord, Store};

use crate::api::message::parameter;
use crate::api::queue::views::{body_length, last_response_body, rfc3339};
use crate::api::queue::{parse_cursor, read};

const PAGE_DEFAULT: usize = 100;

/// Maximum number of items in a page, and of dead letters that are compared with a filter for one
/// page.
const PAGE_MAX: usize = 500;

/// Size in bytes to which lists truncate the texts that callers chose.
const LISTED_BYTES_MAX: usize = 1024;

/// Builds responses from the store. Its methods block.
pub(super) struct DeadLetterReader {
    pub(super) store: Store,
    pub(super) view: Arc<View>,
    pub(super) limits: QueueLimits,
    /// Index of the last applied log entry.
    pub(super) revision: u64,
}

impl DeadLetterReader {
    /// Lists functions by name. The cursor is the first name of a page.
    pub(super) fn summaries(
        &self,
        functions: &[FunctionId],
        query: Option<&str>,
    ) -> Result<CursorPage<DeadLetterSummary>, Rejection> {
        let prefix = parameter(query, "prefix").unwrap_or_default();
        let first_name = parameter(query, "after").unwrap_or_default();
        let limit = parse_limit(query)?;

        let mut items = Vec::new();
        for (name, function) in self.by_name(functions) {
            if *name < *first_name || !name.starts_with(&*prefix) {
                continue;
            }
            if items.len() == limit {
                return Ok(self.page(items, Some(name)));
            }
            items.push(self.summary(function)?);
        }

        Ok(self.page(items, None))
    }

    pub(super) fn summary(&self, function: &FunctionId) -> Result<DeadLetterSummary, Rejection> {
        let (oldest, _next) = self.first_from(function, 0)?;
        let newest = if oldest.is_some() {
            self.newest(function)?
        } else {
            None
        };

        Ok(DeadLetterSummary {
            function: self.view.name_of(function),
            capture_enabled: true,
            function_exists: self.view.function(function).is_some(),
            count: self.count(function),
            oldest_failed_at: oldest.as_ref().and_then(failed_at),
            newest_failed_at: newest.as_ref().and_then(failed_at),
            max_age_seconds: self.limits.dead_age.as_secs(),
            max_length: self.limits.function_requests,
            captured_at: rfc3339(clock::unix_millis()),
            revision: self.revision,
        })
    }

    /// Lists dead letters, oldest first. With a filter, a page may be short or empty without being
    /// the last one.
    pub(super) fn messages(
        &self,
        function: &FunctionId,
        query: Option<&str>,
    ) -> Result<CursorPage<DeadLetterMessage>, Rejection> {
        let cursor = parse_cursor(query)?;
        let limit = parse_limit(query)?;
        let filter = FailureFilter::parse(query);

        let (mut records, cursor_after_scan) = self
            .store
            .dead_letters(function, cursor, PAGE_MAX)
            .map_err(store_rejection)?;
        records.retain(|record| filter.matches(&record.queued));

        let mut items = Vec::new();
        for record in records.iter().take(limit) {
            let payload = read::payload(&self.store, record)?;
            let request = payload.as_ref().map(listed_request);
            items.push(self.describe(record, request));
        }

        // The next page starts at the first match that did not fit, or else where the scan ended.
        // A cursor is the `order` of a dead letter.
        let first_omitted = records.get(limit);
        let next_cursor = match first_omitted.map(|record| record.queued.phase) {
            Some(RequestPhase::Dead { order, .. }) => Some(order),
            _ => cursor_after_scan,
        };
        Ok(self.page(items, next_cursor.map(|cursor| cursor.to_string())))
    }

    pub(super) fn message(
        &self,
        function: &FunctionId,
        id: RequestId,
    ) -> Result<DeadLetterMessage, Rejection> {
        let record = read::find_dead(&self.store, function, id)?;
        let payload = read::payload(&self.store, &record)?;

        let mut message = self.describe(&record, payload.as_ref().map(full_request));
        message.last_response_body = last_response_body(&record.queued);
        Ok(message)
    }

    /// Returns the body of a dead letter; `None` for a result callback, whose body is confidential.
    pub(super) fn readable_body(
        &self,
        function: &FunctionId,
        id: RequestId,
    ) -> Result<Option<QueuedBody>, Rejection> {
        let record = read::find_dead(&self.store, function, id)?;
        let payload = read::payload(&self.store, &record)?.ok_or(Rejection::NotFound)?;

        if record.queued.is_callback() {
            return Ok(None);
        }
        Ok(Some(payload.body))
    }

    /// Returns the number of dead letters of each function in the Prometheus text format.
    pub(super) fn metrics(&self, functions: &[FunctionId]) -> String {
        let mut text = "# TYPE slimfaas_dead_letters gauge\n".to_owned();
        for (name, function) in self.by_name(functions) {
            let count = self.count(function);
            text += &format!("slimfaas_dead_letters{{function={name:?}}} {count}\n");
        }
        text
    }

    fn count(&self, function: &FunctionId) -> u64 {
        self.store.queue(function).map_or(0, |queue| queue.dead)
    }

    /// Returns the first dead letter at or after `cursor`, and the cursor of the following one.
    fn first_from(
        &self,
        function: &FunctionId,
        cursor: u64,
    ) -> Result<(Option<RequestRecord>, Option<u64>), Rejection> {
        let (mut records, next) = self
            .store
            .dead_letters(function, cursor, 1)
            .map_err(store_rejection)?;
        Ok((records.pop(), next))
    }

    /// Finds the last dead letter by binary search over cursors, since the store reads only
    /// forwards.
    fn newest(&self, function: &FunctionId) -> Result<Option<RequestRecord>, Rejection> {
        let mut low = 0_u64;
        let mut high = u64::MAX;

        while low < high {
            let middle = low.midpoint(high);
            match self.first_from(function, middle)? {
                (_, Some(next)) => low = next,
                (None, None) => high = middle,
                (Some(last), None) => return Ok(Some(last)),
            }
        }
        Ok(None)
    }

    fn by_name<'a>(&self, functions: &'a [FunctionId]) -> BTreeMap<String, &'a FunctionId> {
        functions
            .iter()
            .map(|function| (self.view.name_of(function), function))
            .collect()
    }

    fn page<T>(&self, items: Vec<T>, next_cursor: Option<String>) -> CursorPage<T> {
        CursorPage {
            items,
            next_cursor,
            captured_at: rfc3339(clock::unix_millis()),
            revision: self.revision,
        }
    }

    fn describe(
        &self,
        record: &RequestRecord,
        request: Option<DeadLetterRequest>,
    ) -> DeadLetterMessage {
        let queued = &record.queued;
        DeadLetterMessage {
            id: record.id.to_string(),
            function: self.view.name_of(&record.function),
            // A request keeps its id as a dead letter and through replays.
            original_element_id: record.id.to_string(),
            root_element_id: record.id.to_string(),
            replay_of_dead_letter_id: None,
            accepted_at: rfc3339(queued.enqueued_ms),
            failed_at: failed_at(record),
            expires_at: queued.timer_ms.map(rfc3339),
            attempts: queued.tries,
            failure_reason: failure_reason(queued),
            last_http_status: last_status(queued),
            last_response_body: None,
            request,
        }
    }
}

/// The parameters `?reason=` and `?httpStatus=`. An invalid value matches nothing.
struct FailureFilter<'a> {
    reason: Option<Cow<'a, str>>,
    status: Option<Cow<'a, str>>,
}

impl<'a> FailureFilter<'a> {
    fn parse(query: Option<&'a str>) -> Self {
        Self {
            reason: parameter(query, "reason"),
            status: parameter(query, "httpStatus"),
        }
    }

    fn matches(&self, queued: &QueuedRequest) -> bool {
        if let Some(reason) = &self.reason
            && !reason.eq_ignore_ascii_case(failure_reason(queued).as_ref())
        {
            return false;
        }

        match &self.status {
            Some(wanted) => last_status(queued).is_some_and(|status| wanted.parse() == Ok(status)),
            None => true,
        }
    }
}

/// Parses the page size `?limit=`.
fn parse_limit(query: Option<&str>) -> Result<usize, Rejection> {
    let Some(text) = parameter(query, "limit") else {
        return Ok(PAGE_DEFAULT);
    };
    match text.parse() {
        Ok(limit @ 1..=PAGE_MAX) => Ok(limit),
        _ => Err(Rejection::BadRequest("limit= must be from 1 to 500")),
    }
}

fn failed_at(record: &RequestRecord) -> Option<String> {
    match record.queued.phase {
        RequestPhase::Dead { since_ms, .. } => Some(rfc3339(since_ms)),
        _ => None,
    }
}

fn last_status(queued: &QueuedRequest) -> Option<u16> {
    queued.history.last()?.end.status()
}

/// Describes a request without its query and headers.
fn listed_request(payload: &RequestPayload) -> DeadLetterRequest {
    let (path, _query) = split_target(&payload.path_and_query);
    let content_type = payload
        .headers
        .iter()
        .find(|(name, _)| name == "content-type")
        .map(|(_, value)| truncated(value));

    DeadLetterRequest {
        method: payload.method.clone(),
        path: truncated(path.as_bytes()),
        query_string: String::new(),
        content_type,
        body_length: body_length(&payload.body),
        headers: None,
    }
}

fn full_request(payload: &RequestPayload) -> DeadLetterRequest {
    let mut values_by_name: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in &payload.headers {
        let values = values_by_name.entry(name.clone()).or_default();
        values.push(redact_header(name, value));
    }
    let headers = values_by_name
        .into_iter()
        .map(|(key, values)| HeaderValues { key, values })
        .collect();

    let (path, query) = split_target(&payload.path_and_query);
    DeadLetterRequest {
        path: path.to_owned(),
        query_string: redact_query(query),
        headers: Some(headers),
        ..listed_request(payload)
    }
}

/// Returns the path, and the query with its `?`.
fn split_target(target: &str) -> (&str, &str) {
    target.split_at(target.find('?').unwrap_or(target.len()))
}

fn truncated(text: &[u8]) -> String {
    let start = &text[..text.len().min(LISTED_BYTES_MAX)];
    String::from_utf8_lossy(start).into_owned()
}
