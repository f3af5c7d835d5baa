//! Resolves the variables that a container takes from ConfigMaps and Secrets.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{
    Container, EnvFromSource, EnvVar, EnvVarSource, SecretKeySelector,
};
use serde_json::Value;

use super::manifest::{kind, name, namespace, text, typed};

/// The ConfigMaps and Secrets of one namespace.
pub(super) struct VariableSources<'a>(Vec<&'a Value>);

impl<'a> VariableSources<'a> {
    pub(super) fn among(objects: impl IntoIterator<Item = &'a Value>, wanted: &str) -> Self {
        let sources = objects.into_iter().filter(|object| {
            matches!(kind(object), "ConfigMap" | "Secret") && namespace(object) == wanted
        });
        Self(sources.collect())
    }

    /// Copies the values that a container takes from ConfigMaps and Secrets into its `env`. A value
    /// from a Secret keeps a `secretKeyRef`, which keeps it out of all messages.
    pub(super) fn resolve(&self, container: &mut Container) {
        let env = container.env.get_or_insert_default();
        for variable in env.iter_mut() {
            let Some(source) = &variable.value_from else {
                continue;
            };
            if let Some(key) = &source.secret_key_ref {
                variable.value = self.secret(&key.name).remove(&key.key);
            } else if let Some(key) = &source.config_map_key_ref {
                variable.value = self.config_map(&key.name).remove(&key.key);
            }
        }

        // `env` takes precedence, and then the last source.
        for source in container.env_from.iter().flatten().rev() {
            for imported in self.imported_variables(source) {
                if env.iter().all(|variable| variable.name != imported.name) {
                    env.push(imported);
                }
            }
        }
    }

    fn imported_variables(&self, source: &EnvFromSource) -> Vec<EnvVar> {
        let (values, value_from) = match (&source.secret_ref, &source.config_map_ref) {
            (Some(secret), _) => {
                let marker = EnvVarSource {
                    secret_key_ref: Some(SecretKeySelector::default()),
                    ..EnvVarSource::default()
                };
                (self.secret(&secret.name), Some(marker))
            }
            (None, Some(map)) => (self.config_map(&map.name), None),
            (None, None) => return Vec::new(),
        };

        let prefix = source.prefix.as_deref().unwrap_or_default();
        values
            .into_iter()
            .map(|(key, value)| EnvVar {
                name: format!("{prefix}{key}"),
                value: Some(value),
                value_from: value_from.clone(),
            })
            .collect()
    }

    pub(super) fn config_map(&self, wanted: &str) -> BTreeMap<String, String> {
        self.entries("ConfigMap", wanted, "data")
            .map(|(key, value)| (key.clone(), text(value).to_owned()))
            .collect()
    }

    fn secret(&self, wanted: &str) -> BTreeMap<String, String> {
        let mut values = BTreeMap::new();
        for (key, encoded) in self.entries("Secret", wanted, "data") {
            if let Some(ByteString(bytes)) = typed(encoded) {
                values.insert(key.clone(), String::from_utf8_lossy(&bytes).into_owned());
            }
        }
        for (key, value) in self.entries("Secret", wanted, "stringData") {
            values.insert(key.clone(), text(value).to_owned());
        }
        values
    }

    /// Returns the entries of the map in a `field` of an object.
    fn entries(
        &self,
        wanted_kind: &str,
        wanted: &str,
        field: &str,
    ) -> impl Iterator<Item = (&String, &Value)> {
        self.0
            .iter()
            .filter(move |object| kind(object) == wanted_kind && name(object) == wanted)
            .filter_map(move |object| object[field].as_object())
            .flatten()
    }
}

/// Returns the kind and the name of each object from which a container takes variables.
pub(super) fn variable_sources(container: &Container) -> Vec<(&'static str, &str)> {
    let mut sources: Vec<(_, &str)> = Vec::new();
    let variables = container.env.iter().flatten();
    for source in variables.filter_map(|variable| variable.value_from.as_ref()) {
        if let Some(key) = &source.config_map_key_ref {
            sources.push(("ConfigMap", &key.name));
        } else if let Some(key) = &source.secret_key_ref {
            sources.push(("Secret", &key.name));
        }
    }
    for source in container.env_from.iter().flatten() {
        if let Some(map) = &source.config_map_ref {
            sources.push(("ConfigMap", &map.name));
        } else if let Some(secret) = &source.secret_ref {
            sources.push(("Secret", &secret.name));
        }
    }
    sources
}
