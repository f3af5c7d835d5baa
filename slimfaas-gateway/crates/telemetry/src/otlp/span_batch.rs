//! Encodes spans as protobuf. The structures of `opentelemetry_proto` would need forty allocations for each request,
//! and take three times as long.

use std::fmt::{Display, Write as _};

use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::pending::OtlpMessage;
use super::scope;
use crate::trace::{SpanId, TraceContext};

/// Numbers of fields, as in OpenTelemetry's `trace.proto` and `common.proto`.
mod field {
    pub(super) const RESOURCE_SPANS: u32 = 1;
    pub(super) const SCOPE_SPANS: u32 = 2;
    pub(super) const SPANS: u32 = 2;
    pub(super) const TRACE_ID: u32 = 1;
    pub(super) const SPAN_ID: u32 = 2;
    pub(super) const PARENT_SPAN_ID: u32 = 4;
    pub(super) const NAME: u32 = 5;
    pub(super) const KIND: u32 = 6;
    pub(super) const START_TIME: u32 = 7;
    pub(super) const END_TIME: u32 = 8;
    pub(super) const ATTRIBUTES: u32 = 9;
    pub(super) const EVENTS: u32 = 11;
    pub(super) const LINKS: u32 = 13;
    pub(super) const STATUS: u32 = 15;
    pub(super) const FLAGS: u32 = 16;
    pub(super) const ATTRIBUTE_KEY: u32 = 1;
    pub(super) const ATTRIBUTE_VALUE: u32 = 2;
    pub(super) const STRING_VALUE: u32 = 1;
    pub(super) const BOOL_VALUE: u32 = 2;
    pub(super) const INT_VALUE: u32 = 3;
    pub(super) const EVENT_TIME: u32 = 1;
    pub(super) const EVENT_NAME: u32 = 2;
    pub(super) const LINK_FLAGS: u32 = 6;
    pub(super) const STATUS_CODE: u32 = 3;
}

/// Flags of a span: it is sampled, and it is known whether its parent is remote.
const SAMPLED: u32 = 0x101;
const PARENT_IS_REMOTE: u32 = 0x200;

/// The spans of one message.
#[derive(Default)]
pub(super) struct SpanBatch {
    /// Fields of a `ScopeSpans`.
    spans: Vec<u8>,
    pub(super) items: u64,
    /// The span that is being written.
    span: Vec<u8>,
    text: String,
}

pub(super) struct SpanHead<'a> {
    pub(super) context: &'a TraceContext,
    pub(super) id: SpanId,
    pub(super) parent: Option<SpanId>,
    pub(super) kind: SpanKind,
    /// Start and end, in Unix nanoseconds.
    pub(super) times: (u64, u64),
}

/// Adds to the span that was begun last, until it is dropped.
pub(super) struct SpanWriter<'a>(&'a mut SpanBatch);

impl SpanBatch {
    /// Begins a span whose name is the concatenation of `name`.
    pub(super) fn begin(&mut self, head: &SpanHead<'_>, name: &[&str]) -> SpanWriter<'_> {
        let out = &mut self.span;
        bytes(field::TRACE_ID, &head.context.trace.0.get().to_be_bytes(), out);
        bytes(field::SPAN_ID, &head.id.0.get().to_be_bytes(), out);
        if let Some(parent) = head.parent {
            bytes(field::PARENT_SPAN_ID, &parent.0.get().to_be_bytes(), out);
        }
        message(field::NAME, name.iter().map(|part| part.len()).sum(), out);
        name.iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
        let (started, ended) = head.times;
        number(field::KIND, i32::from(head.kind) as u64, out);
        fixed(field::START_TIME, started, out);
        fixed(field::END_TIME, ended.max(started), out);
        let comes_from_outside = matches!(head.kind, SpanKind::Server | SpanKind::Consumer);
        flags(field::FLAGS, if comes_from_outside { SAMPLED | PARENT_IS_REMOTE } else { SAMPLED }, out);
        SpanWriter(self)
    }

    pub(super) fn into_message(self, resource: &Resource) -> OtlpMessage {
        let scope = ScopeSpans { scope: Some(scope()), ..ScopeSpans::default() }.encode_to_vec();
        let resource = ResourceSpans { resource: Some(resource.clone()), ..ResourceSpans::default() }.encode_to_vec();
        let scope_length = scope.len() + self.spans.len();
        let mut inner = resource;
        message(field::SCOPE_SPANS, scope_length, &mut inner);
        let mut body = Vec::with_capacity(inner.len() + scope_length + 16);
        message(field::RESOURCE_SPANS, inner.len() + scope_length, &mut body);
        [inner, scope, self.spans].iter().for_each(|part| body.extend_from_slice(part));
        OtlpMessage { body: body.into(), items: self.items }
    }
}

impl Drop for SpanWriter<'_> {
    fn drop(&mut self) {
        let SpanBatch { spans, items, span, .. } = &mut *self.0;
        bytes(field::SPANS, span, spans);
        span.clear();
        *items += 1;
    }
}

impl SpanWriter<'_> {
    pub(super) fn text(&mut self, name: &str, value: &str) -> &mut Self {
        let length = 1 + encoded_len_varint(value.len() as u64) + value.len();
        bytes(field::STRING_VALUE, value.as_bytes(), self.attribute(name, length));
        self
    }

    pub(super) fn display(&mut self, name: &str, value: impl Display) -> &mut Self {
        let mut text = std::mem::take(&mut self.0.text);
        text.clear();
        let _written = write!(text, "{value}");
        self.text(name, &text);
        self.0.text = text;
        self
    }

    pub(super) fn number(&mut self, name: &str, value: u64) -> &mut Self {
        number(field::INT_VALUE, value, self.attribute(name, 1 + encoded_len_varint(value)));
        self
    }

    pub(super) fn flag(&mut self, name: &str, value: bool) -> &mut Self {
        number(field::BOOL_VALUE, value.into(), self.attribute(name, 2));
        self
    }

    /// Begins an attribute whose value has `length` bytes.
    fn attribute(&mut self, name: &str, length: usize) -> &mut Vec<u8> {
        let name_length = 1 + encoded_len_varint(name.len() as u64) + name.len();
        let value_length = 1 + encoded_len_varint(length as u64) + length;
        let out = &mut self.0.span;
        message(field::ATTRIBUTES, name_length + value_length, out);
        bytes(field::ATTRIBUTE_KEY, name.as_bytes(), out);
        message(field::ATTRIBUTE_VALUE, length, out);
        out
    }

    pub(super) fn event(&mut self, name: &str, at: u64) {
        let out = &mut self.0.span;
        message(field::EVENTS, 9 + 1 + encoded_len_varint(name.len() as u64) + name.len(), out);
        fixed(field::EVENT_TIME, at, out);
        bytes(field::EVENT_NAME, name.as_bytes(), out);
    }

    pub(super) fn link(&mut self, context: &TraceContext, span: SpanId) {
        let out = &mut self.0.span;
        message(field::LINKS, 18 + 10 + 5, out);
        bytes(field::TRACE_ID, &context.trace.0.get().to_be_bytes(), out);
        bytes(field::SPAN_ID, &span.0.get().to_be_bytes(), out);
        flags(field::LINK_FLAGS, SAMPLED | PARENT_IS_REMOTE, out);
    }

    pub(super) fn fail(&mut self) {
        let out = &mut self.0.span;
        message(field::STATUS, 2, out);
        number(field::STATUS_CODE, i32::from(StatusCode::Error) as u64, out);
    }
}

/// The head of a field that has `length` bytes.
fn message(field: u32, length: usize, out: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

fn bytes(field: u32, value: &[u8], out: &mut Vec<u8>) {
    message(field, value.len(), out);
    out.extend_from_slice(value);
}

fn number(field: u32, value: u64, out: &mut Vec<u8>) {
    encode_key(field, WireType::Varint, out);
    encode_varint(value, out);
}

fn fixed(field: u32, value: u64, out: &mut Vec<u8>) {
    encode_key(field, WireType::SixtyFourBit, out);
    out.extend_from_slice(&value.to_le_bytes());
}

fn flags(field: u32, value: u32, out: &mut Vec<u8>) {
    encode_key(field, WireType::ThirtyTwoBit, out);
    out.extend_from_slice(&value.to_le_bytes());
}
