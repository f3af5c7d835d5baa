//! Splits a response into its objects as it arrives, and holds each to the bounds. Pure.
//!
//! serde_json needs a whole document, and a page of a list can have hundreds of megabytes. The
//! scanners only follow strings and brackets, and leave the validation to the decoder.

use std::mem;

use super::lexer::Lexer;
use super::outline::OutlineBuilder;
use super::{DECODED_BYTES_MAX, DEPTH_MAX};
use crate::decode::Decode;

/// Estimates the bytes that a decoder allocates for the value that `mark` introduces.
fn decoded_bytes(previous_mark: u8, mark: Option<u8>) -> usize {
    match (previous_mark, mark) {
        // An item of a list may be as large a struct as `Container`, even if it is empty.
        (b'[' | b',', Some(b'{')) => 1536,
        // The first entry of a map allocates a whole node of a B-tree.
        (b'{', Some(b':')) => 704,
        (_, Some(b'[')) => 160,
        (_, Some(b',')) => 96,
        (_, Some(b':')) => 64,
        _ => 0,
    }
}

/// Collects the JSON of one object, or only its outline once it exceeds a bound.
pub(super) struct ObjectScanner {
    lexer: Lexer,
    text: Vec<u8>,
    text_bytes_max: usize,
    decoded_bytes: usize,
    outline: Option<Box<OutlineBuilder>>,
}

impl ObjectScanner {
    pub(super) fn new(text_bytes_max: usize) -> Self {
        Self {
            lexer: Lexer::default(),
            text: Vec::new(),
            text_bytes_max,
            decoded_bytes: 0,
            outline: None,
        }
    }

    /// Consumes `input` up to the end of the object, and returns whether it has reached that.
    pub(super) fn scan(&mut self, input: &mut &[u8]) -> bool {
        let start = *input;
        let mut deepest = 0;
        let mut is_complete = false;
        while !input.is_empty() && !is_complete {
            let previous_mark = self.lexer.last_mark;
            let (_, mark) = self.lexer.take_run(input);
            self.decoded_bytes += decoded_bytes(previous_mark, mark);
            deepest = deepest.max(self.lexer.depth);
            is_complete = self.lexer.depth == 0;
        }

        let consumed = &start[..start.len() - input.len()];
        let length = self.text.len() + consumed.len();
        let exceeds = length > self.text_bytes_max
            || self.decoded_bytes > DECODED_BYTES_MAX
            || deepest > DEPTH_MAX;
        if exceeds || self.has_exceeded() {
            let outline = self.outline.get_or_insert_default();
            outline.scan(&mem::take(&mut self.text));
            outline.scan(consumed);
        } else {
            // Doubling any other capacity would overshoot the bound.
            self.text
                .reserve_exact(length.next_power_of_two() - self.text.len());
            self.text.extend_from_slice(consumed);
        }
        is_complete
    }

    pub(super) fn has_exceeded(&self) -> bool {
        self.outline.is_some()
    }

    fn finish(self) -> BoundedObject {
        if let Some(outline) = self.outline {
            return BoundedObject::Outline(outline.finish());
        }
        match String::from_utf8(self.text) {
            Ok(json) => BoundedObject::Whole(json),
            Err(invalid) => BoundedObject::Outline(outline_of(invalid.as_bytes())),
        }
    }
}

pub(crate) fn outline_of(json: &[u8]) -> String {
    let mut outline = OutlineBuilder::default();
    outline.scan(json);
    outline.finish()
}

/// The JSON of an object, which is safe to decode. It lacks `Debug`, since it may be a Secret.
pub enum BoundedObject {
    /// An object within the bounds.
    Whole(String),
    /// The outline of any other.
    Outline(String),
}

impl BoundedObject {
    /// Returns the JSON.
    pub fn json(&self) -> &str {
        let (Self::Whole(json) | Self::Outline(json)) = self;
        json
    }

    /// Decodes the object, or else its outline. The API server accepts some values that the decoder
    /// does not, such as the last day of the year 9999.
    ///
    /// # Errors
    /// Fails if even the fields of the outline are invalid, which the API server rules out.
    pub fn decode_or_outline<K: Decode>(self) -> serde_json::Result<K> {
        K::from_json(self.json()).or_else(|_| K::from_json(&outline_of(self.json().as_bytes())))
    }
}

/// The position of the objects in a response.
#[derive(Clone, Copy, Debug)]
pub enum ResponseShape {
    /// `OBJECT`
    Object,
    /// Any number of `{"type": "ADDED", "object": OBJECT}`
    Events,
    /// `{"metadata": {…}, "items": [OBJECT, …]}`
    List,
}

/// A complete part of a response.
pub enum ResponsePart {
    /// An object.
    Object(BoundedObject),
    /// The JSON of the list or the event around the preceding objects, with a zero for each of them.
    /// No tenant chooses its content.
    Envelope(Vec<u8>),
}

/// Splits a response into its parts.
pub struct ResponseScanner {
    shape: ResponseShape,
    text_bytes_max: usize,
    lexer: Lexer,
    envelope: Vec<u8>,
    object: Option<ObjectScanner>,
}

impl ResponseScanner {
    /// Starts a response in which the JSON of an object may have `text_bytes_max`.
    pub fn new(shape: ResponseShape, text_bytes_max: usize) -> Self {
        Self {
            shape,
            text_bytes_max,
            lexer: Lexer::default(),
            envelope: Vec::new(),
            object: None,
        }
    }

    /// Consumes `input` up to the end of the next part. Returns `None` if that needs more input.
    pub fn scan(&mut self, input: &mut &[u8]) -> Option<ResponsePart> {
        while self.object.is_none() && !input.is_empty() {
            let expects_object = self.expects_object();
            let (run, mark) = self.lexer.take_run(input);
            if expects_object && mark == Some(b'{') {
                self.begin_object();
                break;
            }

            self.envelope.extend_from_slice(run);
            if mark.is_some() && self.lexer.depth == 0 {
                return Some(ResponsePart::Envelope(mem::take(&mut self.envelope)));
            }
        }

        let complete = self.object.take_if(|object| object.scan(input))?;
        Some(ResponsePart::Object(complete.finish()))
    }

    fn expects_object(&self) -> bool {
        match self.shape {
            ResponseShape::Object => self.lexer.depth == 0,
            ResponseShape::Events => self.lexer.depth == 1,
            // After a colon, it would be a field of the list's own metadata.
            ResponseShape::List => self.lexer.depth == 2 && self.lexer.last_mark != b':',
        }
    }

    /// Hands the bracket that was just read over to the scanner of a new object.
    fn begin_object(&mut self) {
        self.lexer.depth -= 1;
        self.envelope.push(b'0');

        let object = self.object.insert(ObjectScanner::new(self.text_bytes_max));
        object.scan(&mut b"{".as_slice());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::bounds::{OUTLINE_MARK, TEXT_BYTES_MAX};

    fn parts(shape: ResponseShape, text: &str, chunk_bytes: usize) -> Vec<Value> {
        let mut scanner = ResponseScanner::new(shape, TEXT_BYTES_MAX);
        let mut parts = Vec::new();
        for mut chunk in text.as_bytes().chunks(chunk_bytes) {
            while let Some(part) = scanner.scan(&mut chunk) {
                let json = match &part {
                    ResponsePart::Object(object) => object.json().as_bytes(),
                    ResponsePart::Envelope(json) => json,
                };
                parts.push(serde_json::from_slice(json).unwrap());
            }
        }
        parts
    }

    #[test]
    fn splits_a_list_wherever_its_chunks_end() {
        let object = json!({"a\\": "}]\",{é", "b": [{}, [1]]});
        let metadata = json!({"continue": "{", "shard": {}});
        let list = json!({"items": [object, {}], "metadata": metadata});
        let expected = [
            object,
            json!({}),
            json!({"items": [0, 0], "metadata": metadata}),
        ];

        for text in [format!("{list}"), format!("{list:#}\n")] {
            for chunk_bytes in 1..=text.len() {
                assert_eq!(parts(ResponseShape::List, &text, chunk_bytes), expected);
            }
        }
    }

    #[test]
    fn an_outline_has_the_fields_before_and_after_the_excess() {
        let deep = (0..DEPTH_MAX).fold(json!(0), |inner, _| json!({"name": inner}));
        let long = json!("x".repeat(TEXT_BYTES_MAX));
        let many = json!(vec![json!({}); 5000]);

        for excess in [deep, long, many] {
            let status = json!({"podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}]});
            let pod = json!({
                "data": {"uid": "forged", "metadata": {"uid": "forged"}},
                "metadata": {"name": "web", "labels": {"a": "x".repeat(20_000)}, "uid": "1"},
                "spec": {"affinity": excess, "nodeName": "node", "z": {"nodeName": "forged"}},
                "status": status,
            });
            let expected = [json!({
                "metadata": {"name": "web", "uid": "1", "annotations": {OUTLINE_MARK: ""}},
                "spec": {"nodeName": "node"},
                "status": status,
            })];

            for chunk_bytes in [7, usize::MAX] {
                let found = parts(ResponseShape::Object, &format!("{pod:#}"), chunk_bytes);
                assert_eq!(found, expected);
            }
        }
    }

    #[test]
    fn a_thousand_variables_from_secrets_are_within_the_bounds() {
        let mut variables = Vec::new();
        let mut fields = json!({});
        for number in 0..1000 {
            let name = format!("SETTING_{number}");
            let source = json!({"secretKeyRef": {"name": "settings", "key": name}});
            variables.push(json!({"name": name, "valueFrom": source}));
            fields[format!(r#"k:{{"name":"{name}"}}"#)] =
                json!({".": {}, "f:name": {}, "f:valueFrom": {".": {}, "f:secretKeyRef": {}}});
        }
        let pod = json!({
            "metadata": {
                "annotations": {"applied": "\"".repeat(256 << 10)},
                "managedFields": [{"fieldsV1": fields}],
            },
            "spec": {"containers": [{"env": variables}]},
        });

        assert!(parts(ResponseShape::Object, &pod.to_string(), 16_384) == [pod]);
    }
}
