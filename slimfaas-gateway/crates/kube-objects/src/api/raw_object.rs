//! The one type of object that kube's lists and watches are compiled for.

use std::borrow::Cow;
use std::fmt;
use std::sync::OnceLock;

use kube::Resource;
use kube::api::Portforward;
use kube::core::{ApiResource, DynamicResourceScope, ObjectMeta};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::decode::Decode;

/// An object of any kind, as JSON text.
#[derive(Clone)]
pub(super) struct RawObject {
    json: String,
    /// Has only the resource version. A watcher needs that of each event, but none of a list.
    metadata: OnceLock<Box<ObjectMeta>>,
}

impl RawObject {
    pub(super) fn decode<K: Decode>(&self) -> kube::Result<K> {
        K::from_json(&self.json).map_err(kube::Error::SerdeError)
    }

    fn read_resource_version(&self) -> Option<String> {
        #[derive(Deserialize)]
        struct Object {
            metadata: Metadata,
        }

        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Metadata {
            resource_version: String,
        }

        let object: Object = serde_json::from_str(&self.json).ok()?;
        Some(object.metadata.resource_version)
    }
}

// serde_json's `RawValue` would copy the text faster. But it fails if the `object` of a watch event
// precedes its `type`, and its Cargo feature lets any JSON input exceed the limit on nesting.
impl<'de> Deserialize<'de> for RawObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut json = Vec::new();
        serde_transcode::transcode(deserializer, &mut serde_json::Serializer::new(&mut json))
            .map_err(D::Error::custom)?;
        json.shrink_to_fit();

        Ok(Self {
            json: String::from_utf8(json).map_err(D::Error::custom)?,
            metadata: OnceLock::new(),
        })
    }
}

// The text may be that of a Secret.
impl fmt::Debug for RawObject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RawObject").finish_non_exhaustive()
    }
}

impl Portforward for RawObject {}

impl Resource for RawObject {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.kind)
    }

    fn group(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.group)
    }

    fn version(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.version)
    }

    fn plural(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.plural)
    }

    fn meta(&self) -> &ObjectMeta {
        self.metadata.get_or_init(|| {
            Box::new(ObjectMeta {
                resource_version: self.read_resource_version(),
                ..ObjectMeta::default()
            })
        })
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.meta();
        self.metadata.get_mut().expect("`meta` has initialized it")
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use kube::ResourceExt;
    use kube::core::WatchEvent;

    use super::*;

    #[test]
    fn reads_a_watch_event_with_its_fields_in_any_order() {
        let pod = r#"{"metadata": {"name": "a\"b", "resourceVersion": "7"}, "spec": null}"#;

        for event in [
            format!(r#"{{"type": "ADDED", "object": {pod}}}"#),
            format!(r#"{{"object": {pod}, "type": "ADDED"}}"#),
        ] {
            let Ok(WatchEvent::<RawObject>::Added(object)) = serde_json::from_str(&event) else {
                panic!("failed to read {event}");
            };

            assert_eq!(object.resource_version().as_deref(), Some("7"));
            assert_eq!(object.decode::<Pod>().unwrap().name_any(), "a\"b");
        }
    }
}
