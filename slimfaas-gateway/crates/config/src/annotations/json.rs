//! Parses JSON annotations field by field, so that an invalid field does not affect the others.

use std::fmt::Debug;
use std::ops::RangeInclusive;

use serde_json::{Map, Value};

use super::{AnnotationText, Problems, excerpt, quoted};
use crate::suggest;

/// A JSON object whose fields are taken one by one. [`JsonObject::finish`] reports the unknown
/// ones.
pub(super) struct JsonObject<'p> {
    problems: &'p mut Problems,
    key: &'p str,
    /// The object's path in the document; empty for the document itself.
    path: String,
    fields: Map<String, Value>,
    known: Vec<&'static str>,
}

/// A field of an object. `null` counts as absent.
#[derive(Debug, PartialEq)]
pub(super) enum JsonField<T> {
    Absent,
    /// The value is invalid and has been reported.
    Bad,
    Given(T),
}

impl<T> JsonField<T> {
    pub(super) fn map<U>(self, change: impl FnOnce(T) -> U) -> JsonField<U> {
        match self {
            Self::Absent => JsonField::Absent,
            Self::Bad => JsonField::Bad,
            Self::Given(value) => JsonField::Given(change(value)),
        }
    }

    /// Returns the value, or the fallback for an absent or an invalid field.
    pub(super) fn or(self, absent: T, bad: T) -> T {
        match self {
            Self::Absent => absent,
            Self::Bad => bad,
            Self::Given(value) => value,
        }
    }

    pub(super) fn unwrap_or(self, default: T) -> T {
        if let Self::Given(value) = self {
            value
        } else {
            default
        }
    }
}

impl<'p> JsonObject<'p> {
    /// Parses the document. `None`, and a problem, if it is not a JSON object. `used` is the
    /// fallback in its message.
    pub(super) fn document(
        problems: &'p mut Problems,
        from: AnnotationText<'p>,
        used: &str,
    ) -> Option<Self> {
        let found = match serde_json::from_str(from.text) {
            Ok(Value::Object(fields)) => {
                return Some(Self {
                    problems,
                    key: from.key,
                    path: String::new(),
                    fields,
                    known: Vec::new(),
                });
            }
            Ok(other) => show(&other),
            Err(error) => format!("{} ({error})", quoted(from.text)),
        };
        problems.bad(from.key, &found, "a JSON object", used);
        None
    }

    /// An element of a list of this object. One that is not an object is reported and counts as
    /// empty.
    pub(super) fn element(&mut self, list: &str, index: usize, value: Value) -> JsonObject<'_> {
        let path = format!("{}{list}[{index}]", self.prefix());
        let fields = match value {
            Value::Object(fields) => fields,
            other => {
                let message = format!(
                    "{path}: found {}; allowed: an object; used instead: {{}}",
                    show(&other)
                );
                self.problems.push(self.key, message);
                Map::new()
            }
        };
        JsonObject {
            problems: &mut *self.problems,
            key: self.key,
            path,
            fields,
            known: Vec::new(),
        }
    }

    pub(super) fn object(&mut self, name: &'static str, used: &str) -> JsonField<JsonObject<'_>> {
        match self.take(name) {
            None => JsonField::Absent,
            Some(Value::Object(fields)) => {
                let path = format!("{}{name}", self.prefix());
                JsonField::Given(JsonObject {
                    problems: &mut *self.problems,
                    key: self.key,
                    path,
                    fields,
                    known: Vec::new(),
                })
            }
            Some(other) => self.refuse(name, &other, "an object", used),
        }
    }

    pub(super) fn list(&mut self, name: &'static str, used: &str) -> JsonField<Vec<Value>> {
        match self.take(name) {
            None => JsonField::Absent,
            Some(Value::Array(values)) => JsonField::Given(values),
            Some(other) => self.refuse(name, &other, "a list", used),
        }
    }

    /// A list of at most `count_max` whole numbers. An invalid number invalidates the list, since
    /// its order matters.
    pub(super) fn numbers(
        &mut self,
        name: &'static str,
        range: &RangeInclusive<u32>,
        count_max: usize,
        used: &dyn Debug,
    ) -> JsonField<Vec<u32>> {
        let Some(value) = self.take(name) else {
            return JsonField::Absent;
        };
        let numbers = match &value {
            Value::Array(values) if values.len() <= count_max => {
                values.iter().map(|v| within(v, range)).collect()
            }
            _ => None,
        };
        match numbers {
            Some(numbers) => JsonField::Given(numbers),
            None => {
                let (from, to) = (range.start(), range.end());
                let allowed =
                    format!("a list of at most {count_max} whole numbers from {from} to {to}");
                self.refuse(name, &value, &allowed, &format!("{used:?}"))
            }
        }
    }

    pub(super) fn integer(
        &mut self,
        name: &'static str,
        range: &RangeInclusive<u32>,
        used: &str,
    ) -> JsonField<u32> {
        let Some(value) = self.take(name) else {
            return JsonField::Absent;
        };
        match within(&value, range) {
            Some(number) => JsonField::Given(number),
            None => {
                let allowed = format!("a whole number from {} to {}", range.start(), range.end());
                self.refuse(name, &value, &allowed, used)
            }
        }
    }

    pub(super) fn real(&mut self, name: &'static str, used: &str) -> JsonField<f64> {
        let Some(value) = self.take(name) else {
            return JsonField::Absent;
        };
        match value.as_f64().filter(|number| number.is_finite()) {
            Some(number) => JsonField::Given(number),
            None => self.refuse(name, &value, "a number", used),
        }
    }

    pub(super) fn flag(&mut self, name: &'static str, used: &str) -> JsonField<bool> {
        match self.take(name) {
            None => JsonField::Absent,
            Some(Value::Bool(flag)) => JsonField::Given(flag),
            Some(other) => self.refuse(name, &other, "true or false", used),
        }
    }

    pub(super) fn text(&mut self, name: &'static str, used: &str) -> JsonField<String> {
        match self.take(name) {
            None => JsonField::Absent,
            Some(Value::String(text)) => JsonField::Given(text),
            Some(other) => self.refuse(name, &other, "a text", used),
        }
    }

    /// Takes a field that must be one of `words`, case sensitive.
    pub(super) fn word<T: Copy>(
        &mut self,
        name: &'static str,
        words: &[(&str, T)],
        used: &str,
    ) -> JsonField<T> {
        let Some(value) = self.take(name) else {
            return JsonField::Absent;
        };
        match words.iter().find(|(word, _)| value.as_str() == Some(word)) {
            Some((_, meaning)) => JsonField::Given(*meaning),
            None => {
                let allowed: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
                self.refuse(name, &value, &allowed.join(" or "), used)
            }
        }
    }

    /// Reports a problem of this object.
    pub(super) fn report(&mut self, message: &str) {
        let colon = if self.path.is_empty() { "" } else { ": " };
        self.problems
            .push(self.key, format!("{}{colon}{message}", self.path));
    }

    /// Reports the fields that were not taken.
    pub(super) fn finish(self) {
        let prefix = self.prefix();
        for name in self.fields.keys() {
            let hint = suggest::did_you_mean(name, self.known.iter().copied());
            self.problems.push(
                self.key,
                format!("{prefix}{}: unknown field, ignored{hint}", excerpt(name)),
            );
        }
    }

    fn take(&mut self, name: &'static str) -> Option<Value> {
        self.known.push(name);
        self.fields.remove(name).filter(|value| !value.is_null())
    }

    fn prefix(&self) -> String {
        if self.path.is_empty() {
            String::new()
        } else {
            format!("{}.", self.path)
        }
    }

    fn refuse<T>(&mut self, name: &str, found: &Value, allowed: &str, used: &str) -> JsonField<T> {
        let message = format!(
            "{}{name}: found {}; allowed: {allowed}; used instead: {used}",
            self.prefix(),
            show(found)
        );
        self.problems.push(self.key, message);
        JsonField::Bad
    }
}

fn within(value: &Value, range: &RangeInclusive<u32>) -> Option<u32> {
    let number = u32::try_from(value.as_u64()?).ok()?;
    range.contains(&number).then_some(number)
}

fn show(value: &Value) -> String {
    excerpt(&value.to_string())
}
