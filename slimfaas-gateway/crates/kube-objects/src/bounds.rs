//! Bounds the memory that one object can take, whatever it contains. Pure.
//!
//! The API server accepts objects of megabytes, and three bytes such as `{},` can become kilobytes
//! in a decoder. So [`scanner`] measures the JSON of each object as it arrives, before anything is
//! decoded. Of an object beyond the bounds, it keeps only the `outline`: the few fields that
//! identify it. The bounds depend only on the text, so all readers of an object agree on them.

mod lexer;
mod outline;
pub mod scanner;

use std::fmt::{self, Debug, Write};

use kube::core::ObjectMeta;
use serde_json::Value;
use slimfaas_config::annotations::is_ours;

use self::scanner::ObjectScanner;

/// Maximum length of an object's JSON. Each open response may buffer as much.
pub const TEXT_BYTES_MAX: usize = 1 << 20;

/// Maximum estimate of the memory of a decoded object, besides its text. It is enough for a
/// workload with a thousand environment variables from Secrets.
const DECODED_BYTES_MAX: usize = 6 << 20;

/// Maximum nesting of arrays and objects, over which decoders and destructors recurse.
const DEPTH_MAX: usize = 64;

/// The annotation that marks an outline. The API server rejects a key with spaces, so no tenant can
/// set it, and no outline can be written back.
const OUTLINE_MARK: &str = "exceeds the bounds";

/// The value of that annotation if the outline lacks some of the object's `SlimFaas/…` annotations.
const OMITS_SETTINGS: &str = "omits settings";

/// Returns whether an object exceeds the bounds or cannot be decoded, so that most of its fields
/// are missing. The reader must assume the worst about them.
pub fn is_outline(metadata: &ObjectMeta) -> bool {
    let annotations = metadata.annotations.as_ref();
    annotations.is_some_and(|annotations| annotations.contains_key(OUTLINE_MARK))
}

/// Returns whether an outline lacks `SlimFaas/…` annotations that its object has: those of a pod
/// template, or very large ones.
pub fn omits_settings(metadata: &ObjectMeta) -> bool {
    let mut annotations = metadata.annotations.iter().flatten();
    annotations.any(|(key, value)| key == OUTLINE_MARK && value == OMITS_SETTINGS)
}

/// Returns whether the object of an outline has a `SlimFaas/…` annotation anywhere.
pub fn has_settings(metadata: &ObjectMeta) -> bool {
    let mut annotations = metadata.annotations.iter().flatten();
    omits_settings(metadata) || annotations.any(|(key, _)| is_ours(key))
}

/// Parses the JSON in an annotation, unless it is invalid or exceeds the bounds of an object.
pub fn parse_json(text: &str) -> Option<Value> {
    let mut scanner = ObjectScanner::new(TEXT_BYTES_MAX);
    scanner.scan(&mut text.as_bytes());
    if scanner.has_exceeded() {
        return None;
    }
    serde_json::from_str(text).ok()
}

/// Estimates the memory of `facts` in bytes, for the budget of their namespace.
///
/// It measures their `Debug` output without storing it, so that no new field can be forgotten.
pub fn weight<T: Debug>(facts: &T) -> usize {
    let mut scale = DebugScale(size_of::<T>());
    write!(scale, "{facts:?}").expect("counting cannot fail");
    scale.0
}

struct DebugScale(usize);

impl Write for DebugScale {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        // Each string has a header and an allocation, half of which counts for each quote.
        self.0 += if text == "\"" { 32 } else { text.len() };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_model::access::visibility::Trust;

    use super::*;
    use crate::fixtures::outlined;
    use crate::pod::PodFacts;
    use crate::workload::Workload;

    #[test]
    fn the_outline_of_a_pod_is_a_known_but_untrusted_caller() {
        let pod = PodFacts::of(&outlined(&json!({
            "metadata": {"uid": "1", "namespace": "shop", "name": "web"},
            "spec": {"nodeName": "node", "containers": [{"name": "main"}]},
            "status": {"podIP": "10.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]},
        })))
        .unwrap();

        assert_eq!(pod.caller_addresses().len(), 1);
        assert_eq!(pod.trust, Trust::Untrusted);
        assert!(!pod.ready && !pod.others_ready);
    }

    #[test]
    fn the_outline_of_a_workload_has_its_replicas_but_is_no_function() {
        let workload = Workload::of_deployment(outlined(&json!({
            "metadata": {"uid": "1", "namespace": "shop", "name": "web", "generation": 7},
            "spec": {"replicas": 0, "template": {}},
        })))
        .unwrap();

        assert_eq!(workload.replicas_requested, 0);
        assert_eq!(workload.generation, Some(7));
        assert_eq!(workload.function, None);
        assert!(workload.recreates);
    }

    #[test]
    fn an_outline_keeps_our_annotations_or_says_that_it_omits_some() {
        let large = "x".repeat(100_000);
        let function = json!({"SlimFaas/Function": "true"});
        let outline = |annotations: Value, template_annotations: &Value| {
            let template = json!({"metadata": {"annotations": template_annotations}});
            let object: kube::core::DynamicObject = outlined(&json!({
                "metadata": {"annotations": annotations},
                "spec": {"template": template, "args": ["SlimFaas/Function"]},
            }));
            object.metadata
        };

        let foreign = outline(json!({"applied": large}), &json!({"a": "SlimFaas/"}));
        assert!(is_outline(&foreign) && !has_settings(&foreign));

        let beside_large = outline(
            json!({"A": large, "SlimFaas/Port": "8,0}", "z": ""}),
            &json!({}),
        );
        assert!(has_settings(&beside_large) && !omits_settings(&beside_large));
        assert_eq!(beside_large.annotations.unwrap()["SlimFaas/Port"], "8,0}");

        assert!(omits_settings(&outline(json!({}), &function)));
        assert!(omits_settings(&outline(
            json!({"SlimFaas/Port": large}),
            &function
        )));
        assert!(omits_settings(&outline(
            json!({"SlimFaas/Port": large}),
            &json!({})
        )));
    }

    #[test]
    fn json_in_an_annotation_has_the_bounds_of_an_object() {
        let list = |items| format!("[{}0]", r#"{"":0},"#.repeat(items));
        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);

        assert!(parse_json(&list(1000)).is_some());
        assert!(parse_json(&list(30_000)).is_none());
        assert!(parse_json(&nested(DEPTH_MAX)).is_some());
        assert!(parse_json(&nested(DEPTH_MAX + 1)).is_none());
    }

    #[test]
    fn weight_counts_long_strings_and_many_short_ones() {
        assert!((100_000..101_000).contains(&weight(&"x".repeat(100_000))));
        assert!((56_000..100_000).contains(&weight(&vec!["x".to_owned(); 1000])));
    }
}
